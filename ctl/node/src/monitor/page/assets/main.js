// Asks the node again and again, and holds what the viewer has chosen.

import { showCluster } from "./cluster.js";
import { showCurves } from "./curves.js";
import { byId, html, show } from "./dom.js";
import { showEvents, showServices, showVolumes } from "./lists.js";
import { showMirrors } from "./mirrors.js";
import { showRecovery } from "./recovery.js";
import { clock, sign } from "./words.js";

const [PAUSE_MS, TIMEOUT_MS, HISTORY_MS] = [2000, 6000, 3000];
const HEADLINES = { good: "All is well", busy: "Work in progress", warn: "Needs attention", bad: "Not everything is served" };

const view = { minutes: 60, pointer: null, showsAll: false, opened: new Set() };
// The last reading, whether the node has missed one since, and the last history with its path.
let now = null;
let isLost = false;
let past = { path: null, history: null, at: 0 };

const chosen = () => now?.volumes.find((volume) => `#${volume.name}` === location.hash);
const historyPath = () => (chosen() ? `page/history/${chosen().id}` : "page/history");

async function get(path) {
  const answer = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!answer.ok) throw new Error(`${path}: ${answer.status}`);
  return answer.json();
}

async function readHistory() {
  const path = historyPath();
  if (path === past.path && performance.now() - past.at < HISTORY_MS) return;
  // A new volume has none yet, and a lost node is told of by the next reading.
  const history = await get(path).catch(() => null);
  if (history && path === historyPath()) past = { path, history, at: performance.now() };
  paintCurves();
}

async function read() {
  const reading = await get("page/now").catch(() => null);
  [now, isLost] = [reading ?? now, !reading];
  paint();
  if (reading) await readHistory();
}

// A hidden page sends no requests.
async function follow() {
  try {
    if (!document.hidden || !now) await read();
  } finally {
    setTimeout(follow, PAUSE_MS);
  }
}

function paintSummary() {
  const since = now ? `All below is as of ${clock(now.time_ms)}. ` : "";
  const [level, headline, findings] = isLost
    ? ["bad", `No answer from ${now?.asked ?? "the node"}`, [`${since}This page keeps trying; another node may know more.`]]
    : [now.level, HEADLINES[now.level], now.findings];
  byId("summary").className = level;
  show(byId("summary"), sign(level),
    html("div", {}, html("strong", {}, headline), html("ul", {}, findings.map((text) => html("li", {}, text))),
      !isLost && now.advice !== null && html("small", {}, now.advice)));
  document.body.classList.toggle("lost", isLost);
  document.title = `${headline} \u00b7 blkrepl${now ? ` on ${now.asked}` : ""}`;
}

function paintCurves() {
  if (!now) return;
  show(byId("load-of"), `of ${chosen()?.name ?? "all volumes"}`);
  byId("all-volumes").hidden = !chosen();
  const history = past.path === historyPath() ? past.history : null;
  showCurves({ ...view, history, load: (chosen() ?? now).load, now: now.time_ms });
}

function paint() {
  if (now || isLost) paintSummary();
  if (!now) return;
  document.querySelector("main").hidden = false;
  show(byId("asked"), `as ${now.asked} sees it`);
  show(byId("events-of"), `on ${now.asked}`);
  show(byId("clock"), `${isLost ? "lost" : "live"} \u00b7 ${clock(now.time_ms)}`);
  showVolumes(now.volumes, { ...view, chosen: chosen() });
  showServices(now.services);
  showMirrors(now);
  showRecovery(now, view.opened);
  showEvents(now.events, now.time_ms);
  showCluster(now);
  paintCurves();
}

function point(event) {
  const chart = event.type !== "pointerleave" && event.target.closest(".plot")?.getBoundingClientRect();
  view.pointer = chart ? (event.clientX - chart.left) / chart.width : null;
  paintCurves();
}

const spans = document.querySelectorAll("[data-minutes]");
for (const button of spans) {
  button.addEventListener("click", () => {
    view.minutes = Number(button.dataset.minutes);
    spans.forEach((other) => other.setAttribute("aria-pressed", other === button));
    paintCurves();
  });
}
for (const type of ["pointermove", "pointerdown", "pointerleave"]) byId("curves").addEventListener(type, point);
byId("all-volumes").addEventListener("click", () => (location.hash = ""));
byId("filter").addEventListener("input", paint);
byId("more").addEventListener("click", () => {
  view.showsAll = !view.showsAll;
  paint();
});
byId("recovery").addEventListener("click", ({ target }) => {
  const key = target.closest("button")?.closest("li").dataset.key;
  if (key && !view.opened.delete(key)) view.opened.add(key);
  paint();
});
addEventListener("hashchange", () => {
  paint();
  byId("load-card").scrollIntoView({ block: "nearest" });
  readHistory();
});
addEventListener("resize", paint);
document.addEventListener("visibilitychange", () => document.hidden || read());
follow();
