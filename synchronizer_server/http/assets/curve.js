// A curve: plain SVG, redrawn when the points or the page width change.

import { count, loss as lossText, scientific } from "./format.js";

const SVG = "http://www.w3.org/2000/svg";
const HEIGHT = 240;
const EDGE = { right: 14, top: 24, bottom: 40 };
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

const tame = ([step, loss]) => [step, loss && Math.max(-LARGEST, Math.min(LARGEST, loss))];

// Cuts the points into the stretches between those that are not finite.
function stretches(points) {
  const found = [[]];
  for (const one of points) {
    if (one[1] === null) found.push([]);
    else found.at(-1).push(one);
  }
  return found.filter((stretch) => stretch.length);
}

// For each SVG element: a key of what is drawn, its points and scales for the hover label, and the
// pointer's position in pixels from the left.
const charts = new WeakMap();

// Draws points of [global step, value]. The value null is not finite, and leaves a marked gap.
export function draw(svg, all, title) {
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
    svg.replaceChildren(node("text", { x: width / 2, y: HEIGHT / 2, class: "empty" }, "no values yet"));
    return;
  }
  const [firstStep, lastStep] = span(points.map((point) => point[0]), 0.5);
  const values = points.map((point) => point[1]).filter((value) => value !== null);
  const [low, high] = rounded(span(values.length ? values : [0]));
  const labels = labelTicks(low, high);
  const left = LABEL.gap + LABEL.character * Math.max(3, ...labels.map(([, text]) => text.length));
  const inner = { width: width - left - EDGE.right, height: HEIGHT - EDGE.top - EDGE.bottom };
  const x = (value) => left + ((value - firstStep) / (lastStep - firstStep)) * inner.width;
  const y = (value) => EDGE.top + (1 - (value - low) / (high - low)) * inner.height;
  const bottom = HEIGHT - EDGE.bottom;
  const at = ([step, value]) => `${x(step).toFixed(1)},${y(value).toFixed(1)}`;
  const drawn = stretches(points).flatMap((stretch) => {
    // A single point needs a second one to be drawn.
    const path = (stretch.length > 1 ? stretch : [...stretch, ...stretch]).map(at).join(" ");
    const [from, to] = [stretch[0], stretch.at(-1)].map(([step]) => at([step, low]));
    return [
      node("polygon", { points: `${from} ${path} ${to}`, class: "area" }),
      node("polyline", { points: path, class: "line" }),
    ];
  });
  for (const [step] of points.filter((one) => one[1] === null)) {
    drawn.push(node("line", { x1: x(step), x2: x(step), y1: EDGE.top, y2: bottom, class: "gap" }));
  }
  if (last[1] !== null) drawn.push(node("circle", { cx: x(last[0]), cy: y(last[1]), r: 4, class: "dot" }));
  svg.replaceChildren(
    ...axes({ x, y, width, left, labels, firstStep, lastStep }),
    node("text", { x: 0, y: 9 }, title),
    node("text", { x: width - EDGE.right, y: HEIGHT - 3, class: "axis-title" }, "global step"),
    ...drawn,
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
      node("text", { x: x(value).toFixed(1), y: HEIGHT - 21, class: "step-tick" }, count(value)),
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
  const text = `${lossText(nearest[1])} at ${count(nearest[0])}`;
  group.append(
    node("line", { x1: left, x2: left, y1: EDGE.top, y2: HEIGHT - EDGE.bottom }),
    node("circle", { cx: left, cy: y(nearest[1]), r: nearest[1] === null ? 0 : 4 }),
    node("text", { x: Math.min(Math.max(left, 110), width - 70), y: EDGE.top - 2 }, text),
  );
  svg.append(group);
  chart.index = points.indexOf(nearest);
  svg.setAttribute("aria-description", text);
}

function listen(svg) {
  const chart = { drawn: "", shown: null, pointed: null, index: 0 };
  charts.set(svg, chart);
  const follow = (event) => {
    const box = svg.getBoundingClientRect();
    const { shown } = chart;
    if (box.width && shown) point(svg, ((event.clientX - box.left) / box.width) * shown.width);
  };
  const select = (index) => {
    const { points, x } = chart.shown;
    point(svg, x(points[Math.max(0, Math.min(index, points.length - 1))][0]));
  };
  svg.addEventListener("pointermove", follow);
  svg.addEventListener("pointerdown", follow);
  // A finger leaves as soon as it is lifted, so a tap's value stays until the focus moves on.
  svg.addEventListener("pointerleave", (event) => event.pointerType === "touch" || point(svg, null));
  svg.addEventListener("focus", () => chart.shown && chart.pointed === null && select(Infinity));
  svg.addEventListener("blur", () => point(svg, null));
  svg.addEventListener("keydown", (event) => {
    const wanted = { ArrowLeft: chart.index - 1, ArrowRight: chart.index + 1, Home: 0, End: Infinity };
    if (!chart.shown || !Object.hasOwn(wanted, event.key)) return;
    event.preventDefault();
    select(wanted[event.key]);
  });
}
