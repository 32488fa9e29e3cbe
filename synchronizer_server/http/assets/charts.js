// The charts. The training loss and the first evaluation are always shown, and the others are folded.

import { draw } from "./curve.js";
import { byId, fill, make, setText, setTone } from "./dom.js";
import { count, loss, names } from "./format.js";

const MOST_CHARTS = 60;
const MOST_NAMED = 3;

function newChart() {
  const chart = make("div", "chart");
  const svg = document.createElementNS(byId("loss").namespaceURI, "svg");
  svg.setAttribute("class", "curve");
  svg.setAttribute("role", "img");
  svg.setAttribute("tabindex", "0");
  chart.append(make("h2"), make("p", "note"), svg);
  return chart;
}

function showCharts(parent, curves) {
  const entries = curves.map((curve) => [curve.name, curve]);
  fill(parent, entries, newChart, (chart, { name, points }) => {
    const [title, note, svg] = chart.children;
    const [at, tokens, value] = points.at(-1);
    setText(title, `Evaluation: ${name}`);
    setText(note, `${loss(value)} for the shared model at global step ${count(at)}, after ${count(tokens)} tokens`);
    setTone(note, value === null ? "bad" : "");
    svg.setAttribute("aria-label", `${name}: ${note.textContent}`);
  });
  // Each chart takes room from the others, so they are drawn once all are there.
  curves.forEach(({ points }, i) => {
    draw(parent.children[i].lastChild, points.map(([at, , value]) => [at, value]), "value");
  });
}

function showFolded(curves) {
  byId("folded-section").hidden = !curves.length;
  const list = (some) => names(some.map((curve) => curve.name), MOST_NAMED);
  const broken = curves.filter(({ points }) => points.at(-1)[2] === null);
  setText(byId("folded-names"), broken.length ? `not finite: ${list(broken)}` : list(curves));
  setTone(byId("folded-names"), broken.length ? "bad" : "");
  if (!byId("fold").open) return;
  const wanted = byId("filter").value.trim().toLowerCase();
  const found = curves.filter(({ name }) => name.toLowerCase().includes(wanted));
  const shown = found.slice(0, MOST_CHARTS);
  const advice = found.length > shown.length ? "; the filter finds the others" : "";
  setText(byId("folded-note"), `${count(shown.length)} of ${count(curves.length)} shown${advice}`);
  showCharts(byId("folded"), shown);
}

// The server sends the evaluations with the losses first.
export function showEvaluations(seen) {
  showCharts(byId("evaluations"), seen.evaluations.slice(0, 1));
  showFolded(seen.evaluations.slice(1));
}

export function showLosses(seen) {
  const last = seen.losses.at(-1);
  setText(
    byId("loss-note"),
    last
      ? `${loss(last[1])} at global step ${count(last[0])}, the median of the merged learners`
      : "shown once learners contribute and report a loss",
  );
  setTone(byId("loss-note"), last?.[1] === null ? "bad" : "");
  draw(byId("loss"), seen.losses, "loss");
}
