// Formats numbers and times for display.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const large = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const DAY_S = 86400;
const UNITS = ["B", "kB", "MB", "GB", "TB"];

// Abbreviates large numbers, so that extreme values do not break the layout.
export function count(number) {
  if (number < 1e9) return whole.format(number);
  return number < 1e15 ? large.format(number) : number.toExponential(1);
}

export const plural = (number, word) => `${count(number)} ${word}${number === 1 ? "" : "s"}`;

export const percent = (share) =>
  `${(100 * share).toFixed(share > 0 && share < 0.1 ? 1 : 0)} %`;

export function size(bytes) {
  let value = bytes;
  let unit = 0;
  while (value >= 1000 && unit < UNITS.length - 1) {
    value /= 1000;
    unit += 1;
  }
  return unit ? `${value.toFixed(1)} ${UNITS[unit]}` : `${whole.format(value)} B`;
}

export function duration(seconds) {
  if (seconds < 60) return `${whole.format(Math.max(seconds, 0))} s`;
  if (seconds >= 2 * DAY_S) return `${(seconds / DAY_S).toFixed(1)} days`;
  const all = Math.round(seconds);
  const two = (number) => String(number).padStart(2, "0");
  const hours = Math.floor(all / 3600);
  const minutes = Math.floor(all / 60) % 60;
  return hours ? `${hours}:${two(minutes)}:${two(all % 60)}` : `${minutes}:${two(all % 60)}`;
}

export const step = (seconds) => (seconds < 10 ? `${seconds.toFixed(3)} s` : duration(seconds));

export const scientific = (value, digits) => value.toExponential(digits).replace("e+", "e");

// Shows five significant digits, as the terminal and the report do. JSON has null for a NaN.
export function loss(value, digits = 5) {
  if (value === null) return "not finite";
  const magnitude = Math.abs(value);
  const isPlain = !value || (magnitude >= 0.01 && magnitude < 10 ** digits);
  return isPlain ? value.toPrecision(digits) : scientific(value, digits - 1);
}

export const dash = (value, text) =>
  value === null || value === undefined ? "-" : text(value);

// learner-2 before learner-10.
export const byName = new Intl.Collator("en", { numeric: true }).compare;

export const names = (list, most = 8) =>
  list.length > most
    ? `${list.slice(0, most).join(", ")} and ${list.length - most} more`
    : list.join(", ");

export const cut = (text, most = 240) =>
  text.length > most ? `${text.slice(0, most)} ...` : text;

// "TOO_LATE 10, NON_FINITE 2" of {TOO_LATE: 10, NON_FINITE: 2}, the most frequent first.
export const tally = (numbers) =>
  Object.entries(numbers)
    .sort((a, b) => b[1] - a[1])
    .map(([what, number]) => `${what} ${count(number)}`)
    .join(", ");
