// The lists: volumes with their copies, services, events. The node has put trouble first.

import { byId, html, show } from "./dom.js";
import { bytes, clock, count, latency, rate, sign } from "./words.js";

// Volumes that are shown until the viewer asks for all.
const FIRST = 10;

const state = ({ level, state }) => html("span", { class: `state ${level}` }, sign(level), state);

// What is typed into the filter: parts of names or patterns, of which one has to fit, and conditions on labels
// (KEY=VALUE, KEY!=VALUE, !KEY), which all have to hold.
function selects(text) {
  const words = text.split(/[\s,]+/).filter(Boolean);
  const names = words.filter((word) => !/[=!]/.test(word)).map((word) => {
    const pattern = word.replace(/[^\w*?]/g, "\\$&").replace(/\*+/g, ".*").replaceAll("?", ".");
    return new RegExp(/[*?]/.test(word) ? `^${pattern}$` : pattern, "i");
  });
  const conditions = words.filter((word) => /[=!]/.test(word)).map((word) => {
    const [, key, sign, value] = word.match(/^!?([^=!]*)(!=|==?)?(.*)$/);
    if (!sign) return (labels) => !Object.hasOwn(labels, key);
    return (labels) => (labels[key] === value) !== (sign === "!=");
  });
  return ({ name, labels = {} }) =>
    (!names.length || names.some((pattern) => pattern.test(name))) && conditions.every((holds) => holds(labels));
}

export function showVolumes(volumes, { chosen, showsAll }) {
  const wanted = byId("filter").value.trim();
  const found = volumes.filter(selects(wanted));
  const shown = showsAll ? found : found.slice(0, FIRST);
  const none = volumes.length ? "No volume has such a name or label." : "Make one with: blkrepl volume create NAME --size SIZE";
  show(byId("volumes"),
    shown.map((volume, at) => row(volume, volume === chosen, shown[at - 1])),
    !found.length && html("tr", {}, html("td", { colspan: 8, class: "none" }, none)));
  show(byId("volume-count"), volumes.length);
  byId("filter").hidden = volumes.length <= FIRST && !wanted && !volumes.some((volume) => volume.labels);
  byId("more").hidden = found.length <= FIRST;
  const troubled = found.slice(FIRST).filter((volume) => volume.level !== "good").length;
  const rest = troubled ? `${troubled} of them with trouble` : "all served and in sync";
  show(byId("more"), showsAll ? "Show fewer" : `Show ${found.length - FIRST} more, ${rest}`);
}

function row(volume, isChosen, above) {
  const { load, note } = volume;
  const [kind, why] = note === above?.note ? ["note again", "for the same reason"] : ["note", note];
  const figure = (label, text) => html("td", { class: "figure", "data-label": label }, text);
  const isIdle = !load || load.reads + load.writes + load.flushes === 0;
  return html("tr", { "data-name": volume.name, class: `${isChosen ? "chosen" : ""} ${isIdle ? "idle" : ""}` },
    html("th", { scope: "row" },
      html("a", { href: isChosen ? "#" : `#${volume.name}`, title: "Show its load" }, volume.name),
      html("small", {}, bytes(volume.size)),
      Object.entries(volume.labels ?? {}).map(([key, value]) => html("small", { class: "label" }, `${key}=${value}`))),
    html("td", { class: "how" }, state(volume)),
    html("td", { class: "copies" },
      html("div", {}, volume.copies.map(copy)),
      note && html("p", { class: kind }, why),
      [volume.snapshots, volume.backup].filter(Boolean).map(({ level, line }) =>
        html("p", { class: `protection ${level}` }, level !== "good" && sign(level), line))),
    figure("requests/s", count(load && load.reads + load.writes + load.flushes)),
    figure("throughput", rate(load && load.read_bytes + load.written_bytes)),
    figure("read", latency(load?.read_us)),
    figure("write", latency(load?.write_us)),
    figure("flush", latency(load?.flush_us)));
}

function copy({ node, primary, level, state, percent, detail, place }) {
  const words = [primary && "primary", (!primary || level !== "good") && state].filter(Boolean).join(", ");
  return html("span", { class: `copy ${level}`, "data-node": node },
    html("i", { class: `tile ${level}${primary ? " primary" : ""}` }),
    html("b", {}, node),
    html("span", {}, percent === null ? words : `${words} ${percent}%`),
    percent !== null && html("progress", { max: 100, value: percent }),
    place && html("small", { class: "place", title: place.path }, lies(place)),
    detail && html("small", {}, detail));
}

const lies = ({ path, pool, taken_bytes }) => `${bytes(taken_bytes)} in ${pool ?? path.split("/").pop()}`;

export function showServices(services) {
  byId("services-card").hidden = !services.length;
  show(byId("services"), services.map((service) =>
    html("li", { "data-name": service.name },
      html("b", {}, service.name),
      state(service),
      service.node && html("span", {}, `on ${service.node}`),
      service.detail && html("small", {}, service.detail))));
}

export function showEvents(events, now) {
  const day = (ms) => new Date(ms).toLocaleDateString("en", { month: "short", day: "numeric" });
  show(byId("events"), events.map(({ time_ms, level, volume, others, text }) =>
    html("li", {},
      html("time", {}, day(time_ms) !== day(now) && `${day(time_ms)} `, clock(time_ms)),
      level === "good" ? html("i", { class: "sign quiet" }) : sign(level),
      html("span", {}, volume && html("b", {}, others ? `${volume} and ${others} more: ` : `${volume}: `), text))));
}
