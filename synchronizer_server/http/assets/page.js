// Keeps a connection to /events, renders each frame, and shows when the frames stop.

import { byId, setText } from "./dom.js";
import { isComplete, show } from "./sections.js";
import { duration } from "./format.js";

const FORMAT = 1; // the JSON format that this page reads; an upgraded server may send another
const RECONNECT_AFTER_S = 10;
const AGAIN_MS = 3000;

let source = null;
let seen = null;
let failure = "";
let isLate = false;
let receivedAt = performance.now();
let triedAt = performance.now();

function connect() {
  source?.close();
  tabs.postMessage("connecting");
  triedAt = performance.now();
  const mine = new EventSource("events");
  source = mine;
  mine.addEventListener("status", (message) => {
    receivedAt = triedAt = performance.now();
    take(message.data);
    showConnection();
  });
  mine.addEventListener("error", () => {
    // The browser reconnects by itself, except after a refusal.
    if (mine === source && mine.readyState === EventSource.CLOSED) setTimeout(again, AGAIN_MS, mine);
  });
}

function take(text) {
  try {
    seen = JSON.parse(text);
    failure = seen.format === FORMAT ? "" : "the server runs another version";
    show(seen, false);
  } catch (error) {
    failure = "part of the status cannot be shown";
    console.error(error);
  }
}

function again(old) {
  if (old === source) connect();
}

function showConnection() {
  const age = (performance.now() - receivedAt) / 1000;
  const late = age > (seen ? 2 * seen.pause_s + 2 : 5);
  const hasEnded = late && seen?.status && isComplete(seen.status);
  const state = hasEnded ? "ended" : late ? "lost" : failure ? "wrong" : seen ? "live" : "waiting";
  byId("connection").className = `connection ${state}`;
  document.body.classList.toggle("stale", late && !hasEnded);
  if (late !== isLate) {
    isLate = late;
    if (late) redraw();
  }
  // The age changes constantly, so it is outside the element that screen readers announce.
  const since = seen ? `, last update ${duration(age)} ago` : ", no update yet";
  setText(byId("age"), late ? since : "");
  const texts = {
    lost: "not connected", wrong: `${failure}: reload the page`, live: "live", waiting: "connecting",
    ended: "the synchronizer has stopped",
  };
  setText(byId("connection-state"), texts[state]);
  return late;
}

function watch() {
  // A frozen synchronizer or a cut link does not close the connection.
  const tried = (performance.now() - triedAt) / 1000;
  if (showConnection() && tried > RECONNECT_AFTER_S && source) connect();
}

// A hidden tab stays connected, so that its title is true and it sees the run's end. A browser allows
// only six connections to a server, so it gives way to another tab of this page.
const tabs = new BroadcastChannel("tabs");
tabs.addEventListener("message", () => {
  if (!document.hidden) return;
  source?.close();
  source = null;
});
document.addEventListener("visibilitychange", () => document.hidden || source || connect());
const redraw = () => seen && show(seen, isLate);
window.addEventListener("resize", redraw);
byId("fold").addEventListener("toggle", redraw);
byId("filter").addEventListener("input", redraw);

connect();
setInterval(watch, 500);
