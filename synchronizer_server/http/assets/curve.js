// A curve: plain SVG, redrawn when the points or the page width change.

import { count, loss as lossText, scientific } from "./format.js";

const SVG = "http://www.w3.org/2000/svg";
const HEIGHT = 240;
const EDGE = { right: 14, top: 14, bottom: 26 };
const LABEL = { gap: 8, character: 7.5 }; // pixels
// Learners and evaluators may report extreme values, which must not break or hang the drawing.
const LARGEST = 1e100;
const SMALLEST_SPAN = 1e-6; // relative to the largest value

function node(name, attributes, text) {
  const made = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, String(value));
  if (text !== undefined) made.textContent = text;
  return made;
}

// Returns a round tick spacing that gives about `wanted` ticks between two values.
function unitOf(low, high, wanted) {
  const raw = (high - low) / wanted;
  const power = 10 ** Math.floor(Math.log10(raw));
  return [1, 2, 5, 10].find((factor) => factor * power >= raw) * power;
}

function ticks(low, high, wanted) {
  const unit = unitOf(low, high, wanted);
  const found = [];
  const first = Math.ceil(low / unit - 1e-9) || 0; // not -0, which would keep its sign
  for (let i = first; i * unit <= high + unit * 1e-9; i += 1) found.push(i * unit);
  return found;
}

// Returns the ticks of the vertical axis, each with a label that tells it from its neighbours.
function labelTicks(low, high) {
  const exponent = (value) => Math.floor(Math.log10(Math.abs(value)) + 1e-9);
  const last = exponent(unitOf(low, high, 4));
  const first = exponent(Math.max(-low, high));
  const label = (value) => {
    if (first >= -3 && first < 5) return value.toFixed(Math.max(0, -last));
    return value ? scientific(value, Math.max(0, exponent(value) - last)) : "0";
  };
  return ticks(low, high, 4).map((value) => [value, label(value)]);
}

// Returns the range of the values, widened if it is too small to divide.
function span(values, leastHalf = 0) {
  const low = Math.min(...values);
  const high = Math.max(...values);
  const largest = Math.max(Math.abs(low), Math.abs(high));
  if (largest < 1 / LARGEST) return [-0.5, 0.5];
  if (high - low > largest * SMALLEST_SPAN) return [low, high];
  const half = Math.max(largest * 0.05, leastHalf);
  return [low - half, high + half];
}

// Widens a range so that it ends near a tick.
function rounded([low, high]) {
  const part = unitOf(low, high, 4) / 2;
  return [Math.floor(low / part) * part, Math.ceil(high / part) * part];
}

const tame = ([step, loss]) => [step, Math.max(-LARGEST, Math.min(LARGEST, loss))];

// For each SVG element: a key of what is drawn, its points and scales for the hover label, and the
// pointer's position in pixels from the left.
const charts = new WeakMap();

export function draw(svg, all, empty) {
  if (!charts.has(svg)) listen(svg);
  const chart = charts.get(svg);
  const points = all.map(tame);
  const width = Math.max(svg.clientWidth, 200);
  const last = points.at(-1) ?? [0, 0];
  const key = `${width} ${points.length} ${points[0]} ${last}`;
  if (key === chart.drawn) return;
  chart.drawn = key;
  chart.shown = null;
  svg.setAttribute("viewBox", `0 0 ${width} ${HEIGHT}`);
  if (!points.length) {
    svg.replaceChildren(
      node("text", { x: width / 2, y: HEIGHT / 2, class: "empty" }, empty),
    );
    return;
  }
  const [firstStep, lastStep] = span(points.map((point) => point[0]), 0.5);
  const [low, high] = rounded(span(points.map((point) => point[1])));
  const labels = labelTicks(low, high);
  const left = LABEL.gap + LABEL.character * Math.max(3, ...labels.map(([, text]) => text.length));
  const inner = { width: width - left - EDGE.right, height: HEIGHT - EDGE.top - EDGE.bottom };
  const x = (value) => left + ((value - firstStep) / (lastStep - firstStep)) * inner.width;
  const y = (value) => EDGE.top + (1 - (value - low) / (high - low)) * inner.height;
  const bottom = HEIGHT - EDGE.bottom;
  const path = points.map(([s, loss]) => `${x(s).toFixed(1)},${y(loss).toFixed(1)}`).join(" ");
  const ends = [x(points[0][0]).toFixed(1), x(last[0]).toFixed(1)];
  svg.replaceChildren(
    ...axes({ x, y, width, left, labels, firstStep, lastStep }),
    node("polygon", { points: `${ends[0]},${bottom} ${path} ${ends[1]},${bottom}`, class: "area" }),
    node("polyline", { points: path, class: "line" }),
    node("circle", { cx: ends[1], cy: y(last[1]).toFixed(1), r: 4, class: "dot" }),
  );
  chart.shown = { points, x, y, width };
  point(svg, chart.pointed);
}

function axes({ x, y, width, left, labels, firstStep, lastStep }) {
  const parts = [];
  for (const [value, label] of labels) {
    const at = y(value).toFixed(1);
    parts.push(
      node("line", { x1: left, x2: width - EDGE.right, y1: at, y2: at, class: "grid" }),
      node("text", { x: left - LABEL.gap, y: at, class: "loss-tick" }, label),
    );
  }
  for (const value of ticks(firstStep, lastStep, width < 340 ? 3 : 5)) {
    if (!Number.isInteger(value) || value < 0) continue;
    parts.push(
      node("text", { x: x(value).toFixed(1), y: HEIGHT - 7, class: "step-tick" }, count(value)),
    );
  }
  return parts;
}

// Shows the value at the step under the pointer; null hides it.
function point(svg, at) {
  const chart = charts.get(svg);
  chart.pointed = at;
  svg.querySelector(".probe")?.remove();
  if (at === null || chart.shown === null) return;
  const { points, x, y, width } = chart.shown;
  const far = ([step]) => Math.abs(x(step) - at);
  const nearest = points.reduce((best, one) => (far(one) < far(best) ? one : best));
  const left = x(nearest[0]);
  const group = node("g", { class: "probe" });
  const text = `${lossText(nearest[1], 4)} at ${count(nearest[0])}`;
  group.append(
    node("line", { x1: left, x2: left, y1: EDGE.top, y2: HEIGHT - EDGE.bottom }),
    node("circle", { cx: left, cy: y(nearest[1]), r: 4 }),
    node("text", { x: Math.min(Math.max(left, 110), width - 70), y: EDGE.top - 2 }, text),
  );
  svg.append(group);
}

function listen(svg) {
  const chart = { drawn: "", shown: null, pointed: null };
  charts.set(svg, chart);
  svg.addEventListener("pointermove", (event) => {
    const box = svg.getBoundingClientRect();
    const { shown } = chart;
    if (box.width && shown) point(svg, ((event.clientX - box.left) / box.width) * shown.width);
  });
  svg.addEventListener("pointerleave", () => point(svg, null));
}
