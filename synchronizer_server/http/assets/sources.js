// The table of data sources, with their shares of the merged samples and their epochs.

import { byId, setText, table } from "./dom.js";
import { count, percent } from "./format.js";

const MOST_SOURCES = 30;

const BY_CONTENTS = "contents:";

export const isStream = (source) => source.name.startsWith(BY_CONTENTS) && !source.length;

// A script's own loader has no name but the digest of its samples.
function nameOf(source) {
  if (!source.name.startsWith(BY_CONTENTS)) return source.name || "(unnamed)";
  const digest = source.name.slice(BY_CONTENTS.length, BY_CONTENTS.length + 8);
  return isStream(source) ? `stream ${digest} (batches)` : `dataset ${digest}`;
}

const columnsFor = (counted) => [
  { name: "source", text: nameOf },
  {
    name: "share",
    what: `of all samples that are ${counted}`,
    number: true,
    text: (source) => percent(source.share),
  },
  { name: "epochs", number: true, text: (source) => (source.length ? source.epochs.toFixed(2) : "-") },
  { name: counted, number: true, text: (source) => count(source.num_merged) },
  { name: "length", number: true, text: (source) => (source.length ? count(source.length) : isStream(source) ? "-" : "endless") },
];

// A small source is the first to be repeated, and the last to get a row.
function describeRest(sources) {
  const most = sources.reduce((a, b) => (b.epochs > a.epochs ? b : a));
  const rest = `the largest shares; ${count(sources.length - MOST_SOURCES)} more are in status.json`;
  return most.epochs ? `${rest}; most epochs: ${nameOf(most)}, ${most.epochs.toFixed(2)}` : rest;
}

export function showSources(_, status) {
  const sources = status.data?.sources ?? [];
  byId("source-section").hidden = !sources.length;
  const areMany = sources.length > MOST_SOURCES;
  const shown = areMany ? [...sources].sort((a, b) => b.share - a.share).slice(0, MOST_SOURCES) : sources;
  const columns = columnsFor(status.data?.mode === "leases" ? "merged or skipped" : "trained");
  table(byId("source-head"), byId("sources"), columns, shown.map((source) => [source.name, source]));
  setText(byId("sources-note"), areMany ? describeRest(sources) : "");
}
