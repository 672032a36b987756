// The most used and most contended keys of a database, and the calls of its functions.
import { ask, element, number, replace, set } from "/page/page.js";

const EVERY_MS = 3000;
const $ = (id) => document.getElementById(id);
const rate = (value) => (value && value < 10 ? value.toFixed(1) : number(value));

function fill(id, rows, nothing) {
  const lines = rows.map(([name, ...cells]) => [Object.assign(element("td", name), { className: "key", title: name }), ...cells.map((cell) => element("td", cell))]);
  if (!lines.length) lines.push([Object.assign(element("td", nothing), { colSpan: $(id).parentElement.rows[0].cells.length, className: "hint" })]);
  replace($(id), lines.map((cells) => {
    const line = element("tr");
    line.append(...cells);
    return line;
  }));
}

async function load() {
  const token = sessionStorage.getItem("data-token");
  const isSafe = isSecureContext || !token?.startsWith("mr1."); // as in `ask`
  const answer = await ask("/admin/cluster/hot", { headers: token && isSafe ? { "X-Data-Token": token } : {} });
  const found = await answer.json();
  $("hot").hidden = $("hot-link").hidden = !answer.ok;
  if (!answer.ok) return;
  $("hot-login").hidden = Boolean(found.used);
  set($("hot-error"), token ? "That is not this host's kv.http_token." : "");
  set($("hot-missing"), found.missing.length ? `No answer from ${found.missing.join(", ")}.` : "");
  fill("hot-used", (found.used ?? []).map((row) => [row.key, rate(row.reads_per_s), rate(row.writes_per_s)]), found.used ? "No requests" : "Hidden");
  fill("hot-contended", (found.contended ?? []).map((row) => [row.key, rate(row.conflicts_per_s), rate(row.waits_per_s)]), found.used ? "No contention" : "Hidden");
  fill("hot-functions", found.functions.map((row) => [row.name, number(row.calls), number(row.failures), ((1000 * row.seconds) / (row.calls || 1)).toFixed(2)]), "No calls");
}

$("hot-login").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("data-token", $("data-token").value.trim().replace(/[^ -~]/g, "?"));
  $("data-token").value = "";
  load().catch(() => null);
});

async function poll() {
  if (!document.hidden) await load().catch(() => null);
  setTimeout(poll, EVERY_MS);
}
poll();
