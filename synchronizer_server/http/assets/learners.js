// The table of learners, with a note on those in quarantine.

import { byId, setText, table } from "./dom.js";
import { byName, count, cut, dash, duration, loss, names, percent } from "./format.js";
import { isHealthy } from "./health.js";

const MOST_LEARNERS = 300;
const MOST_NAMED = 4;
const HAS_LEFT = ["left", "drained"];
const TONES = {
  live: "good", joined: "warning", expected: "warning", disconnected: "warning", gone: "bad",
  quarantine: "bad", stalled: "bad", starting: "warning",
};

function stateOf(learner) {
  if (learner.stalled_seconds) return "stalled";
  if (learner.quarantine && learner.state === "live") return "quarantine";
  return learner.starting ? "starting" : learner.state;
}

const labels = (learner) =>
  Object.entries(learner.labels).map(([key, value]) => `${key}=${value}`).join(" ");

// Reads an own property only: a learner may be named like an inherited one, such as "constructor".
const own = (object, name) => (Object.hasOwn(object, name) ? object[name] : undefined);

function lostWork(learner) {
  const settled = learner.tokens_merged + learner.tokens_overwritten + learner.tokens_discarded;
  if (!settled) return "";
  const overwritten = percent(learner.tokens_overwritten / settled);
  const discarded = percent(learner.tokens_discarded / settled);
  return `${overwritten} overwritten in the ordinary delay, ${discarded} discarded`;
}

const columns = [
  {
    name: "learner",
    text: ({ learner }) => learner.learner_id,
    more: ({ learner }) => cut(labels(learner), 80),
    title: ({ learner }) => labels(learner),
  },
  {
    name: "state",
    text: ({ learner }) => stateOf(learner),
    tone: ({ learner }) => TONES[stateOf(learner)],
    title: ({ learner }) => learner.quarantine,
  },
  {
    name: "incarnation",
    what: "term in which the learner joined, and its incarnation number",
    number: true,
    text: ({ learner }) => dash(learner.incarnation, (x) => `${x.term}.${x.number}`),
  },
  { name: "step", number: true, text: ({ learner }) => count(learner.local_step) },
  {
    name: "loss",
    what: "median of its recent steps",
    number: true,
    text: ({ learner, isNaN }) => (isNaN ? loss(null) : dash(learner.recent_loss, (x) => loss(x, 4))),
  },
  { name: "tokens/s", number: true, text: ({ learner }) => count(learner.tokens_per_second) },
  {
    name: "behind",
    what: "fragments whose published version it has not applied yet",
    number: true,
    text: ({ learner }) =>
      HAS_LEFT.includes(learner.state) ? "-" : String(learner.versions_behind),
  },
  {
    name: "weight",
    what: "mean share of the merge weight in recent rounds",
    number: true,
    text: ({ share }) => dash(share, percent),
    bar: ({ share }) => share ?? 0,
  },
  {
    name: "merged",
    what: "pushes merged, and pushes left out",
    number: true,
    text: ({ learner }) => count(learner.accepted),
    more: ({ learner }) => {
      const rest = learner.dropped + learner.refused;
      return rest ? `${count(rest)} left out` : "";
    },
    title: ({ learner }) => `${learner.dropped} dropped, ${learner.refused} refused`,
  },
  {
    name: "in model",
    what: "merged share: how much of its work has reached the model",
    number: true,
    text: ({ learner }) => dash(learner.merged_share, percent),
    title: ({ learner }) => lostWork(learner),
  },
  {
    name: "last refusal",
    code: true,
    text: ({ learner }) => learner.last_reason || "-",
    tone: ({ learner }) => (learner.last_reason ? "warning" : ""),
  },
  { name: "release", text: ({ learner }) => learner.release || "-" },
  {
    name: "last seen",
    number: true,
    text: ({ learner }) => `${duration(learner.heard_seconds_ago)} ago`,
  },
];

const site = { name: "site", text: ({ learner }) => learner.site || "-" };

const leased = {
  name: "data lease",
  number: true,
  text: ({ learner }) => (learner.data_stop ? count(learner.data_position) : "-"),
  more: ({ learner }) => (learner.data_stop ? `of ${count(learner.data_stop)}` : ""),
};

// Learners that have left come last. If not all fit, unhealthy learners come first.
function rank(learner, areMany) {
  if (HAS_LEFT.includes(learner.state)) return 2;
  return areMany && isHealthy(learner) ? 1 : 0;
}

export function showLearners(seen, status) {
  const areMany = status.learners.length > MOST_LEARNERS;
  const sorted = [...status.learners].sort(
    (a, b) =>
      rank(a, areMany) - rank(b, areMany) ||
      byName(a.site, b.site) ||
      byName(a.learner_id, b.learner_id),
  );
  const warned = new Set(status.warnings.filter((x) => x.reason === "LOSS_NOT_FINITE").map((x) => x.subject));
  const shown = status.sites.length ? [columns[0], site, ...columns.slice(1)] : columns;
  table(
    byId("learner-head"),
    byId("learners"),
    status.data?.mode === "leases" ? [...shown, leased] : shown,
    sorted.slice(0, MOST_LEARNERS).map((learner) => [
      learner.learner_id,
      { learner, share: own(seen.shares, learner.learner_id), isNaN: warned.has(learner.learner_id) && learner.loss === null },
    ]),
  );
  const out = sorted.filter((learner) => learner.quarantine);
  const lines = out
    .slice(0, MOST_NAMED)
    .map((learner) => `${learner.learner_id} is quarantined: ${learner.quarantine}`);
  if (out.length > MOST_NAMED) {
    lines.push(`also quarantined: ${names(out.slice(MOST_NAMED).map((x) => x.learner_id))}`);
  }
  if (areMany) {
    lines.push(
      `unhealthy learners first; ${count(sorted.length - MOST_LEARNERS)} more are in status.json`,
    );
  }
  if (!sorted.length) lines.push("no learner has joined yet");
  setText(byId("learners-note"), lines.join("; "));
}
