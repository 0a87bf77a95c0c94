// Each mirror as a picture: this site, the far site, and an arrow that shows which way the data goes.

import { byId, html, show } from "./dom.js";
import { sign } from "./words.js";

const FLOWS = { out: "to the far site", in: "from the far site", cut: "nothing is sent" };

export function showMirrors({ mirrors = [], machines }) {
  byId("mirrors-card").hidden = !mirrors.length;
  const here = machines.filter((machine) => !machine.witness).map((machine) => machine.name);
  show(byId("mirrors"), mirrors.map((mirror) =>
    html("li", { "data-name": mirror.name },
      html("p", { class: "title" },
        html("b", {}, mirror.name),
        html("span", { class: `state ${mirror.level}` }, sign(mirror.level), mirror.state),
        html("small", {}, mirror.volumes.join(", "))),
      html("div", { class: "sites" },
        site("This site", mirror.role, here),
        html("div", { class: `flow ${mirror.flow} ${mirror.level}` },
          html("span", {}, mirror.activity),
          html("i", { role: "img", "aria-label": FLOWS[mirror.flow] }),
          html("span", {}, `recovery point: ${mirror.recovery}`)),
        site("Far site", mirror.far_role, mirror.far_nodes)),
      mirror.detail && html("small", {}, mirror.detail))));
}

const site = (title, role, nodes) =>
  html("div", { class: "site" }, html("small", {}, title), html("b", {}, role), html("small", {}, nodes.join(", ")));
