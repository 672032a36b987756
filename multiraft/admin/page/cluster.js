// Cluster-wide views: health and load of all hosts, placement and pending moves.
import { counted, element, get, keyRange, loadSizes, number, replace, says, set, setCluster, setWhole } from "/page/page.js";

const EVERY_MS = 4000;
const PAGE = 25;
const MEASURE_MS = 2000;
const $ = (id) => document.getElementById(id);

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

async function poll() {
  if (!document.hidden) {
    // A host without a directory group answers with an error.
    await Promise.all([get(`/admin/cluster?groups=waiting&limit=${PAGE}`).catch(() => null).then(drawCluster), loadSizes()]);
  }
  setTimeout(poll, EVERY_MS);
}
poll();

// One measurement follows the other. Adding up very many ranges takes the host time, so it gets a pause then.
async function survey() {
  let pause = MEASURE_MS;
  if (!document.hidden) {
    const found = await get(`/admin/cluster/health?interval_ms=${MEASURE_MS}`).catch(() => null);
    setWhole(found?.load.heat.length ? found : null);
    pause = found ? found.groups / 10 : EVERY_MS;
  }
  setTimeout(survey, pause);
}
survey();
