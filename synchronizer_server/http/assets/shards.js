// The table of this synchronizer's shards, with a note on those that fail.

import { byId, setText, table } from "./dom.js";
import { count, cut, dash, duration, size } from "./format.js";

const MOST_EXPLAINED = 4;
const NEARLY_FULL = 0.9;

export const isUp = (shard) => shard.connected && !shard.reason;

// The last report of a shard that is gone says nothing about the present.
const reported = (field, text) => (shard) =>
  dash(shard.connected ? shard.info?.[field] : null, text);

const limit = (shard) => (shard.connected && shard.info?.memory_limit_bytes) || 0;

const columns = [
  {
    name: "shard",
    text: (shard) => String(shard.number),
    more: (shard) => shard.address,
    title: (shard) => `learners connect to ${shard.info?.advertise || shard.address}`,
  },
  {
    name: "state",
    text: (shard) => shard.reason || (shard.connected ? "up" : "not connected"),
    tone: (shard) => (isUp(shard) ? "good" : "bad"),
  },
  { name: "parameters", number: true, text: (shard) => count(shard.num_parameters) },
  {
    name: "memory",
    number: true,
    text: reported("memory_bytes", size),
    more: (shard) => (limit(shard) ? `of ${size(limit(shard))}` : ""),
    tone: (shard) =>
      limit(shard) && shard.info.memory_bytes > NEARLY_FULL * limit(shard) ? "warning" : "",
  },
  { name: "free disk", number: true, text: reported("disk_free_bytes", size) },
  { name: "CPU time", number: true, text: reported("cpu_seconds", duration) },
  { name: "pushed up", number: true, text: reported("bytes_up", size) },
  { name: "sent down", number: true, text: reported("bytes_down", size) },
  {
    name: "copied",
    what: "received from the leader's shard while this synchronizer was a standby",
    number: true,
    text: reported("bytes_copied", size),
  },
  {
    name: "rounds",
    what: "rounds that it has logged while this synchronizer led",
    number: true,
    text: (shard) => count(shard.num_rounds),
  },
  {
    name: "relayed",
    what: "pushes that came through the leader, because a learner did not reach it",
    number: true,
    text: (shard) => count(shard.num_relayed),
  },
];

export function showShards(_, status) {
  const shards = status.shards.map((shard, number) => ({ ...shard, number }));
  byId("shard-section").hidden = !shards.length;
  table(byId("shard-head"), byId("shards"), columns, shards.map((shard) => [shard.number, shard]));
  const lines = shards
    .filter((shard) => shard.reason)
    .slice(0, MOST_EXPLAINED)
    .map((shard) => `shard ${shard.number}: ${cut(shard.message)}`);
  setText(byId("shards-note"), lines.join("; "));
}
