// The row of health indicators below the title.

import { byId, fill, make, setText, setTone } from "./dom.js";
import { count } from "./format.js";
import { isUp } from "./shards.js";

// An active run needs a quorum of live learners.
export const isActive = (status) => ["seeding", "running"].includes(status.state);

export const live = (status) => status.learners.filter((learner) => learner.state === "live");

function tooFew(status) {
  return isActive(status) && live(status).length < status.quorum;
}

export const isHealthy = (learner) =>
  learner.state === "live" && !learner.quarantine && !learner.stalled_seconds;

// Green only if every learner that should be training is.
export function learnersTone(status) {
  if (!isActive(status)) return "";
  if (tooFew(status)) return "bad";
  const isWhole = status.learners.every((x) => isHealthy(x) || x.state === "drained");
  return isWhole ? "good" : "warning";
}

function leader(seen, status) {
  if (status.role === "leading") return ["leader", `term ${count(status.claim?.term ?? 0)}`, "good"];
  if (seen.leader) return ["follows", `term ${count(seen.leader.term)}`, "good"];
  return ["leader", "unknown", "bad"];
}

function learners(status) {
  const number = live(status).length;
  const tone = learnersTone(status);
  return ["learners", `${count(number)} of ${count(status.learners.length)} live`, tone];
}

function warnings(status) {
  const number = status.warnings.filter((warning) => !warning.resolved).length;
  return number ? ["warnings", count(number), "warning"] : null;
}

function standby(seen, status) {
  const backing = status.replication;
  if (!backing || !seen.peers.length) return null;
  const number = backing.replicas.filter((standby) => standby.in_sync).length;
  if (number) return ["standby", number > 1 ? `${count(number)} in sync` : "in sync", "good"];
  return ["standby", "none in sync", "bad"];
}

function shards(status) {
  if (!status.shards.length) return null;
  const number = status.shards.filter(isUp).length;
  const tone = number < status.shards.length ? "bad" : "good";
  return ["shards", `${count(number)} of ${count(status.shards.length)} up`, tone];
}

function store({ store }) {
  if (store.state === "unknown") return null; // a standby does not report its store's state
  return ["store", store.reason ? `failing: ${store.reason}` : store.state,
    store.state === "working" ? "good" : "bad"];
}

function redis({ redis }) {
  if (!redis) return null;
  return ["Redis", redis.state, { working: "good", failing: "bad" }[redis.state]];
}

// Wait reasons that block merging, unlike the normal wait for the next step.
const HOLDS = ["quorum", "replica", "lease", "persist", "store_lost", "shards"];
const PATIENCE_S = 10;
const PATIENCE_STEPS = 4; // a round normally waits for the end of a step, however long

function held(status) {
  const patience = Math.max(PATIENCE_S, PATIENCE_STEPS * (status.pace?.step_seconds ?? 0));
  const found = status.waits.filter(
    (wait) => HOLDS.includes(wait.reason) && wait.seconds > patience,
  );
  if (!found.length || !isActive(status)) return null;
  return ["merging", `waits for ${found[0].reason}`, "bad"];
}

export function showHealth(seen, status) {
  const leads = status.role === "leading";
  const signs = [
    leader(seen, status),
    ...(leads ? [learners(status), held(status), warnings(status), standby(seen, status)] : []),
    shards(status),
    store(seen),
    redis(seen),
  ];
  fill(
    byId("signs"),
    signs.filter((sign) => sign !== null).map((sign) => [sign[0], sign]),
    () => {
      const line = make("li");
      line.append(make("span", "what"), " ", make("b"));
      return line;
    },
    (line, [what, text, tone]) => {
      setText(line.firstChild, what);
      setText(line.lastChild, text);
      setTone(line, tone);
    },
  );
}
