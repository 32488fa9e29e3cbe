// Renders one status frame, the object at /status.json, into the page's sections.

import { showEvaluations, showLosses } from "./charts.js";
import { byId, figures, fill, make, setText, setTitle, setTone, table } from "./dom.js";
import { learnersTone, live, showHealth } from "./health.js";
import { showLearners } from "./learners.js";
import { showShards } from "./shards.js";
import { showSites } from "./sites.js";
import { isStream, showSources } from "./sources.js";
import {
  count, cut, dash, duration, names, percent, plural, size, step, tally,
} from "./format.js";

const MOST_FRAGMENTS = 512;
const MOST_AWAITED = 8;
// States in which a round has not requested all pushes yet. It needs at least the quorum.
const ASKING = ["collecting", "suspended", "grace"];
const GOOD = "good";
const WARNING = "warning";
const BAD = "bad";
const RUN_TONES = { running: GOOD, complete: GOOD, following: "", stalled: BAD, unknown: "" };

export const isComplete = (status) => status.health?.reason === "complete";

// Of an old frame, only the end of the run still holds.
function stateOf(status, isLate) {
  if (isComplete(status)) return "complete";
  if (isLate) return "unknown";
  return status.health?.state === "stalled" ? "stalled" : status.state;
}

// A section that throws does not prevent the others from rendering.
export function show(seen, isLate) {
  const status = { ...seen.status, state: stateOf(seen.status, isLate) };
  const leads = status.role === "leading";
  // A standby knows the global step and the versions, but nothing about the learners.
  for (const id of ["figures", "curve-section", "learner-section", "round-section"]) {
    byId(id).hidden = !leads;
  }
  const parts = [
    showHead, showHealth, showProgress, showWarnings, showWaits, showEvaluations, showLosses,
    showLearners, showSites, showRounds, showFragments, showShards, showSynchronizers, showStorage,
    showData, showSources, showEvents,
  ];
  const failures = [];
  for (const part of parts) {
    try {
      part(seen, status);
    } catch (error) {
      failures.push(error);
    }
  }
  if (failures.length) throw failures[0];
}

function showHead(seen, status) {
  const name = status.run_id || "Decoupled DiLoCo";
  setText(byId("run"), name);
  document.title = `${count(status.global_step)} ${status.state} - ${name}`;
  const badge = byId("state");
  badge.hidden = !status.state;
  setText(badge, status.state);
  setTone(badge, RUN_TONES[status.state] ?? WARNING);
  const [text, link] = byId("leader").children;
  setText(text, leaderText(seen, status));
  const url = seen.leader?.page;
  link.hidden = !url;
  if (url && link.href !== url) link.href = url;
}

function leaderText(seen, status) {
  const leader = seen.leader;
  if (status.role === "leading") {
    return `This synchronizer (${seen.address}) leads in term ${leader?.term}.`;
  }
  const own = `This synchronizer (${seen.address}) ${status.role ? "is a standby" : "is starting"}`;
  if (!leader || status.health?.reason === "no_leader") return `${own}; no leader is known.`;
  return `${own}; ${leader.leader_id} leads in term ${leader.term}.`;
}

function showProgress(seen, status) {
  const [done, total, text] = progressOf(status);
  const share = total ? `, ${percent(Math.min(done / total, 1))}` : "";
  const left = status.state === "running" && status.seconds_left;
  setText(byId("step"), count(status.global_step));
  setText(byId("of"), `${text}${share}${left ? `, about ${duration(left)} to go` : ""}`);
  const bar = byId("progress");
  bar.hidden = !total;
  bar.max = total || 1;
  bar.value = Math.min(done, total || 1);
  figures(byId("figures"), paceFigures(seen, status));
  const reasons = tally(status.totals?.pushes_by_reason ?? {});
  const notes = reasons ? [`pushes left out: ${reasons}`] : [];
  if (status.totals && status.totals.rounds < status.global_step) {
    const first = count(status.global_step - status.totals.rounds);
    notes.push(`participation, H, bytes and pushes count from this term's start at global step ${first}`);
  }
  setText(byId("figures-note"), notes.join("; "));
}

// Returns how much is done, the run's length if it is known, and the words after the global step.
function progressOf(status) {
  const { global_step: step, total_global_steps: last, passes } = status;
  const counted = (done, total, unit) =>
    [done, total, `global steps, ${count(done)}${total ? ` of ${count(total)}` : ""} ${unit}`];
  if (status.total_tokens) {
    // A standby does not count tokens.
    if (status.role === "leading") return counted(status.num_tokens, status.total_tokens, "tokens");
    return [0, 0, `global steps, until ${count(status.total_tokens)} tokens`];
  }
  if (last) return [step, last, `of ${count(last)} global steps`];
  if (passes?.num_samples || passes?.total_samples) {
    const unit = status.data.sources.some(isStream) ? "batches" : "samples";
    return counted(passes.num_samples, passes.total_samples, unit);
  }
  const isOpen = status.role === "leading" && !passes && !status.seconds_left;
  return [0, 0, isOpen ? "global steps, no limit" : "global steps"];
}

function paceFigures(seen, status) {
  const here = live(status);
  const tokens = here.reduce((sum, learner) => sum + learner.tokens_per_second, 0);
  const { totals, pace } = status;
  return [
    ["learners live", `${count(here.length)} of ${count(status.learners.length)}`,
      learnersTone(status)],
    ["quorum", count(status.quorum)],
    ["participation", totals?.live ? percent(totals.participation) : "-"],
    ["tokens/s", count(tokens)],
    // The total counts a token once for each fragment that it was merged into.
    ["tokens merged", count((totals?.tokens_merged ?? 0) / (status.versions.length || 1))],
    ["measured H", totals?.measured_h ? totals.measured_h.toFixed(1) : "-"],
    ["inner step", pace?.step_seconds ? step(pace.step_seconds) : "-"],
    ["grace window", pace?.grace_seconds ? step(pace.grace_seconds) : "-"],
    ["last published", dash(seen.published_s, (s) => `${duration(s)} ago`)],
    ["rounds this term", count(totals?.rounds ?? 0)],
    ["pushed up", size(totals?.bytes_up ?? 0)],
    ["sent down", size(totals?.bytes_down ?? 0)],
    ["term began", `${duration(status.uptime_seconds)} ago`],
  ];
}

function showWarnings(_, status) {
  byId("warnings").hidden = !status.warnings.length;
  // Only a few lines show without scrolling, so those that are still open come first.
  const ordered = [...status.warnings].reverse().sort((a, b) => a.resolved - b.resolved);
  fill(
    byId("warning-list"),
    ordered.map((x) => [`${x.reason} ${x.subject}`, x]),
    () => {
      const line = make("li");
      line.append(make("span"), make("pre"));
      return line;
    },
    (line, warning) => {
      const [cause, ...output] = warning.message.split("\n");
      const notes = [`global step ${count(warning.global_step)}`];
      if (warning.count > 1) notes.push(`${count(warning.count)} times`);
      if (warning.resolved) notes.push("resolved");
      setText(line.firstChild, `${warning.subject}: ${warning.reason} (${notes.join(", ")}): ${cause}`);
      setText(line.lastChild, warning.resolved ? "" : output.join("\n"));
      setTone(line, warning.resolved ? "" : WARNING);
    },
  );
}

function showWaits(_, status) {
  // The table of rounds shows their waits, and the header names the leader.
  const waits = status.waits.filter(
    (wait) => !wait.subject.startsWith("round ") && wait.reason !== "following",
  );
  byId("waits").hidden = !waits.length;
  fill(
    byId("wait-list"),
    waits.map((wait) => [wait.subject, wait]),
    () => make("li"),
    (line, wait) => setText(line, `${wait.subject === "seed" ? "start" : wait.subject}: ${waitText(wait)}`),
  );
}

function waitText(wait) {
  const detail = wait.detail ? `: ${cut(wait.detail)}` : "";
  return `${wait.reason}${detail} (${duration(wait.seconds)})`;
}

function wanted(round, status) {
  const asked = round.pending.length + round.accepted.length;
  return ASKING.includes(round.state) ? Math.max(asked, status.quorum) : asked;
}

function showRounds(_, status) {
  const waits = new Map(status.waits.map((wait) => [wait.subject, wait]));
  const columns = [
    { name: "round", number: true, text: (round) => count(round.global_step) },
    { name: "fragment", number: true, text: (round) => count(round.fragment) },
    { name: "state", text: (round) => round.state },
    {
      name: "in",
      what: "contributions accepted, of those wanted",
      number: true,
      text: (round) => `${count(round.accepted.length)} of ${count(wanted(round, status))}`,
      title: (round) => names(round.accepted, 50),
    },
    {
      name: "awaited",
      text: (round) => names(round.pending, MOST_AWAITED) || "-",
      title: (round) => names(round.pending, 50),
    },
    {
      name: "why",
      text: (round) => dash(waits.get(`round ${round.global_step}`), waitText),
    },
  ];
  table(
    byId("round-head"),
    byId("rounds"),
    columns,
    status.rounds.map((round) => [round.global_step, round]),
  );
  const inFlight = new Set(status.rounds.map((round) => `round ${round.global_step}`));
  const next = status.waits.filter(
    (wait) => wait.subject.startsWith("round ") && !inFlight.has(wait.subject),
  );
  // Waiting for the pace is normal, and its detail reads "opens in 0.12 s".
  const lines = next.map((wait) =>
    wait.reason === "pace" ? `${wait.subject} ${wait.detail}` : `${wait.subject}: ${waitText(wait)}`,
  );
  if (!status.rounds.length) lines.unshift("no round is in flight");
  setText(byId("rounds-note"), lines.join("; "));
}

function showFragments(_, status) {
  const rounds = new Map(status.rounds.map((round) => [round.fragment, round]));
  const known = status.versions.filter((entry) => entry.version);
  fill(
    byId("fragments"),
    known.slice(0, MOST_FRAGMENTS).map((entry) => [entry.fragment, entry]),
    () => {
      const cell = make("li");
      cell.append(make("span"), make("b"));
      return cell;
    },
    (cell, { fragment, version }) => {
      const round = rounds.get(fragment);
      setText(cell.firstChild, String(fragment));
      setText(cell.lastChild, count(version.global_step));
      cell.classList.toggle("busy", Boolean(round));
      setTitle(
        cell,
        `fragment ${fragment}: version ${version.term}.${version.global_step}, ` +
          `${version.digest.slice(0, 12)}${round ? `, round ${round.global_step} ${round.state}` : ""}`,
      );
    },
  );
  const rest = known.length - MOST_FRAGMENTS;
  setText(
    byId("fragments-note"),
    known.length
      ? "global step of each fragment's version; outlined: in a round now" +
          (rest > 0 ? `; ${count(rest)} more are in status.json` : "")
      : "no fragment has a version yet",
  );
}

function showSynchronizers(seen, status) {
  const backing = status.replication;
  const entries = [["role", status.role || "starting"], ["term", String(seen.leader?.term ?? "-")]];
  if (backing) {
    const lost = backing.unsafe_rounds;
    entries.push(
      ["replication", backing.mode],
      ["lease", backing.by_word ? "not held: leads by forced promotion" :
        backing.lease_held ? `held, ${backing.lease_seconds.toFixed(1)} s` : "not held",
        backing.lease_held ? GOOD : BAD],
      ["a failover would lose", plural(lost, "round"), lost ? BAD : GOOD],
    );
  }
  figures(byId("backing"), entries);
  const columns = [
    { name: "standby", text: (standby) => standby.standby_id },
    {
      name: "state",
      text: standbyState,
      tone: (standby) => (standby.in_sync && standby.connected ? GOOD : BAD),
    },
    { name: "acknowledged", number: true, text: (standby) => count(standby.acked_global_step) },
  ];
  const standbys = (backing?.replicas ?? []).map((standby) => [standby.standby_id, standby]);
  table(byId("standby-head"), byId("standbys"), standbys.length ? columns : [], standbys);
  setText(byId("standbys-note"), synchronizersNote(seen, status, standbys.length));
}

function standbyState(standby) {
  const sync = standby.in_sync ? "in sync" : "not in sync";
  return standby.connected ? sync : `${sync}, not connected`;
}

function synchronizersNote(seen, status, numStandbys) {
  if (!seen.peers.length) return "no standby is configured";
  const peers = `peers: ${names(seen.peers)}`;
  if (status.role !== "leading") return `${peers}; the leader's page shows which are in sync`;
  return numStandbys ? peers : `no standby is connected; ${peers}`;
}

function showStorage(seen) {
  const { redis, store } = seen;
  const tones = { working: GOOD, failing: BAD, hanging: BAD };
  figures(byId("storage"), [
    ["Redis", redis ? redis.state : "none, membership is in memory", tones[redis?.state]],
    ...(redis?.detail ? [["Redis error", cut(redis.detail), BAD]] : []),
    ...(redis ? [["Redis at", redis.address]] : []),
    ["store", storeText(store), tones[store.state]],
    ["durability", store.durability],
    ["free space", dash(store.bytes_free, size)],
    ["directory", store.directory],
  ]);
}

function storeText(store) {
  if (store.state === "unknown") return "unknown on a standby";
  return store.reason ? `${store.state}: ${store.reason}` : store.state;
}

function showData(_, status) {
  const { snapshot, data } = status;
  const entries = [["last snapshot", snapshot?.complete || "none"]];
  if (snapshot?.pending) {
    entries.push(["pending snapshot", `${snapshot.pending}, awaiting ${names(snapshot.awaited)}`]);
  }
  if (snapshot?.failure) {
    entries.push([`snapshot ${snapshot.last}`, `failed: ${cut(snapshot.failure)}`, BAD]);
  }
  const out = Object.entries(snapshot?.left_out ?? {}).map(([name, why]) => `${name} (${cut(why)})`);
  if (out.length) entries.push([`left out of ${snapshot.last}`, names(out), WARNING]);
  entries.push(["training data", data?.mode || "-"]);
  if (data?.mode === "leases") {
    // Named sources have their own epochs, which their table shows.
    if (!data.sources?.length) {
      entries.push(["epoch", count(data.epoch)], ["samples free", count(data.num_free)]);
    }
    entries.push(
      ["leased", count(data.num_leased)],
      ["merged or skipped", count(data.num_merged)],
      ["reclaimed", count(data.num_returned)],
    );
  }
  figures(byId("data"), entries);
}

function showEvents(seen) {
  setText(byId("events-note"), "since this process started; diloco report covers the whole run");
  fill(
    byId("events"),
    seen.events.map((event) => [event.number, event]),
    () => {
      const line = make("li");
      line.append(make("time"), make("b"), make("span"));
      return line;
    },
    (line, event) => {
      const [when, subject, text] = line.children;
      const at = new Date(event.time * 1000);
      setText(when, `${duration(seen.time - event.time)} ago`);
      setTitle(when, at.toLocaleString());
      setText(subject, event.subject);
      setText(text, event.times > 1 ? `${event.text} (${count(event.times)} times)` : event.text);
    },
  );
}
