// The table of data sources, with their shares of the merged samples and their epochs.

import { byId, table } from "./dom.js";
import { count, percent } from "./format.js";

const columns = [
  { name: "source", text: (source) => source.name || "(unnamed)" },
  {
    name: "share",
    what: "of all samples that are merged or skipped",
    number: true,
    text: (source) => percent(source.share),
  },
  { name: "epochs", number: true, text: (source) => (source.length ? source.epochs.toFixed(2) : "-") },
  { name: "merged or skipped", number: true, text: (source) => count(source.num_merged) },
  { name: "length", number: true, text: (source) => (source.length ? count(source.length) : "endless") },
];

export function showSources(_, status) {
  const sources = status.data?.sources ?? [];
  byId("source-section").hidden = !sources.length;
  table(byId("source-head"), byId("sources"), columns, sources.map((source) => [source.name, source]));
}
