// How the whole cluster is, where hosts have joined one: who has how much, and what groups wait for.
import { all, counted, element, get, number, replace, says, set, span, tag } from "/page/page.js";

const EVERY_MS = 4000;
const WAITING_SHOWN = 25;
const $ = (id) => document.getElementById(id);
const STATES = { up: "good", draining: "amber", gone: "red" };

function hostRow(host, own) {
  const row = element("tr");
  const name = element("th", `${host.number} · ${host.address}${host.number === own ? " (this one)" : ""}`);
  name.scope = "row";
  const state = element("td", tag(host.state === "draining" ? `draining, ${number(host.left)} left` : host.state, STATES[host.state]));
  if (host.silent_s !== null) state.append(" ", tag(`silent for ${span(host.silent_s)}`, "red"));
  row.append(name, state, element("td", number(host.copies)), element("td", host.leading === null ? "–" : number(host.leading)),
    element("td", host.load === null ? "–" : number(host.load)), element("td", host.zone || "–"), element("td", host.not_ready ?? ""));
  return row;
}

function groupRow(group) {
  const row = element("tr");
  row.append(element("td", `${group.id}`), element("td", group.hosts.join(", ")), element("td", group.target.join(", ")), element("td", group.waits));
  return row;
}

function draw(found) {
  const waiting = found.groups;
  const late = says(found.waiting, "is not as it should be yet", "are not as they should be yet");
  const copies = `${counted(found.settings.copies, "copy", "copies")}${says(found.total, "", " each")}`;
  set($("whole-state"), waiting.length ? `${number(found.waiting)} of ${counted(found.total, "group")} ${late}`
    : `${all(found.total, "is where it should be", "are where they should be")}, with ${copies}`);
  replace($("whole-warnings"), found.warnings.map((text) => element("li", text)));
  replace($("whole-hosts"), found.hosts.map((host) => hostRow(host, found.host)));
  replace($("whole-groups"), waiting.map(groupRow));
  $("whole-waiting").hidden = !waiting.length;
  $("whole").hidden = false;
}

async function look() {
  // Hosts without a cluster answer that they have none.
  try { if (!document.hidden) draw(await get(`/admin/cluster?groups=waiting&limit=${WAITING_SHOWN}`)); } catch { $("whole").hidden = true; }
  setTimeout(look, EVERY_MS);
}
look();
