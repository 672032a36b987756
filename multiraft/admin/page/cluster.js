// Cluster-wide views: placement, pending moves and the list of ranges.
import { bytes, counted, element, get, keyRange, number, replace, says, set, setCluster, tag } from "/page/page.js";

const EVERY_MS = 4000;
const PAGE = 25;
const $ = (id) => document.getElementById(id);
let start = ""; // percent-encoded
let next = null;

function row(...cells) {
  const made = element("tr");
  made.append(...cells.map((cell) => element("td", cell)));
  return made;
}

function drawCluster(found) {
  setCluster(found);
  $("whole").hidden = !found;
  if (!found) return;
  const ranges = counted(found.total, "range");
  set($("whole-state"), found.waiting ? `${number(found.waiting)} of ${ranges} ${says(found.waiting, "needs", "need")} a move or repair`
    : `${ranges} in place, replication factor ${found.settings.copies}`);
  replace($("whole-warnings"), found.warnings.map((text) => element("li", text)));
  replace($("whole-groups"), found.groups.map((group) =>
    row(keyRange(group), `${group.id}`, group.hosts.join(", "), group.target.join(", "), group.waits)));
  $("whole-waiting").hidden = !found.waiting;
}

function replicas(range) {
  const list = element("span");
  for (const address of range.replicas) list.append(address === range.leader ? tag(`${address} (leader)`, "good") : element("span", address));
  list.className = "replicas";
  return list;
}

async function loadRanges() {
  const asked = start;
  const found = await get(`/admin/cluster/ranges?limit=${PAGE}&start=${encodeURIComponent(asked)}`).catch(() => null);
  if (!found || asked !== start) return;
  next = found.next;
  $("ranges").hidden = $("ranges-link").hidden = !found.total;
  $("ranges-next").hidden = next === null;
  $("ranges-first").hidden = !start;
  set($("ranges-count"), counted(found.total, "range"));
  replace($("range-rows"), found.ranges.map((range) =>
    row(keyRange(range.keys), range.bytes === null ? "–" : bytes(range.bytes), replicas(range), `${range.id}`)));
}

function goTo(key) {
  start = key;
  loadRanges();
}
$("ranges-next").addEventListener("click", () => goTo(next));
$("ranges-first").addEventListener("click", () => { $("ranges-key").value = ""; goTo(""); });
$("ranges-key").addEventListener("change", (event) => goTo(encodeURIComponent(event.target.value)));

async function poll() {
  if (!document.hidden) {
    // A host without a directory group answers with an error.
    await Promise.all([get(`/admin/cluster?groups=waiting&limit=${PAGE}`).catch(() => null).then(drawCluster), loadRanges()]);
  }
  setTimeout(poll, EVERY_MS);
}
poll();
