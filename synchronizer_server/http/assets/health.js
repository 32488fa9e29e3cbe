// The synchronizer's verdict below the title, and a row with the state of each part.

import { byId, fill, make, setText, setTone } from "./dom.js";
import { count } from "./format.js";
import { isUp } from "./shards.js";

const TONES = { healthy: "good", degraded: "warning", stalled: "bad" };
const ABOUT_LEARNERS = ["learners", "learners_failed", "no_learners", "quorum"];

export const live = (status) => status.learners.filter((learner) => learner.state === "live");

export const isHealthy = (learner) =>
  learner.state === "live" && !learner.quarantine && !learner.stalled_seconds && !learner.starting;

// The learners take the verdict's tone if it is about them, or if all is well.
export function learnersTone({ health }) {
  return health && (!health.reason || ABOUT_LEARNERS.includes(health.reason))
    ? TONES[health.state]
    : "";
}

function showVerdict({ health }) {
  const line = byId("verdict");
  line.hidden = !health;
  if (!health) return;
  setText(line.firstChild, health.state);
  setText(line.lastChild, health.message);
  setTone(line, TONES[health.state]);
}

function leader(seen, status) {
  if (status.role === "leading") return ["leader", `term ${count(status.claim?.term ?? 0)}`, "good"];
  if (!seen.leader || status.health?.reason === "no_leader") return ["leader", "unknown", "bad"];
  return ["follows", `term ${count(seen.leader.term)}`, "good"];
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

export function showHealth(seen, status) {
  showVerdict(status);
  const leads = status.role === "leading";
  const signs = [
    leader(seen, status),
    ...(leads ? [learners(status), warnings(status), standby(seen, status)] : []),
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
