// What each of three disasters leaves of a service or a volume, and the points to which it can return.

import { byId, html, show } from "./dom.js";
import { sign } from "./words.js";

const QUESTIONS = { node_dies: "A node dies", data_ruined: "The data is ruined", site_lost: "The site is lost" };

// `opened` has the keys of the rows that show their restore points.
export function showRecovery({ recovery = [], recovery_left_out: leftOut }, opened) {
  byId("recovery-card").hidden = !recovery.length;
  show(byId("recovery-more"), leftOut > 0 && `${leftOut} more are no worse off; blkrepl why lists all.`);
  show(byId("recovery"), recovery.map((one) => {
    const key = `${one.kind} ${one.name}`;
    return html("li", { "data-key": key },
      html("div", { class: "answers" },
        html("div", {},
          html("small", {}, one.kind), html("b", {}, one.name),
          one.is_unprotected && html("span", { class: "state warn" }, sign("warn"), "unprotected"),
          one.points.length > 0 && html("button", { "aria-expanded": opened.has(key) }, "Restore points")),
        Object.entries(QUESTIONS).map(([field, question]) => answer(question, one[field]))),
      opened.has(key) && html("ol", {}, one.points.map(point)));
  }));
}

const answer = (question, { level, cell, text }) =>
  html("div", { title: text }, html("small", {}, question), html("span", { class: `state ${level}` }, sign(level), cell));

const point = ({ time, kind, command }) =>
  html("li", {}, `${new Date(time * 1000).toLocaleString()}, ${kind}: `, html("code", {}, command));
