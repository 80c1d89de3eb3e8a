// Shows the overview of a cluster, and asks for each newer one. All data becomes text nodes, never HTML.

import { authorized, element, localTime, quiet, size } from "./parts.js";
import { drawCharts, followCharts } from "./charts.js";
import { openLogs } from "./logs.js";

// The server answers within 5 s, even if nothing is new.
const POLL_TIMEOUT_MS = 10000;
const RETRY_DELAY_MS = 1000;
const TILES_MAX = 24;
const NEARLY_FULL_PERCENT = 90;

const SIGNS = { good: "✓", busy: "↻", bad: "✕", idle: "○" };
// Tone of each condition of an instance, the worst first.
const CONDITIONS = {
  failed: "bad", unhealthy: "bad", unplaced: "bad", starting: "busy", stopped: "idle", standby: "idle", healthy: "good",
};
const VERDICTS = { broken: "bad", unknown: "idle", kept: "good" };
const PHASES = { degraded: "bad", deploying: "busy", waiting: "busy", changing: "busy", healthy: "good" };

// Number of items that each section shows, until its reader asks for more.
const limits = { machines: 48, services: 30, routes: 30, events: 20 };
const filter = document.querySelector("input");
let overview;

const badge = (tone, text) => element("span", `badge ${tone}`, `${SIGNS[tone]} ${text}`);
const line = (...parts) => element("div", "line", ...parts);
const atEnd = (part) => element("span", "end", part);
const failure = (text) => text && element("p", "failure", text);
const counted = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;
const quoted = (word) => (/^[\w@.:-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
const shortName = (unit) => unit.replace(/\.service$/, "");
const area = (name) => overview.areas.find((one) => one.name === name)?.summary ?? "";

// Returns the summary of an empty list, which says nothing while the store is out of reach.
const ifKnown = (summary) => (overview.outage?.hasData === false ? "unknown" : summary);

function bar(percent, tone = "") {
  const filled = element("div");
  filled.style.width = `${percent}%`;
  return element("div", `bar ${tone}`, filled);
}

function command(text) {
  const copy = element("button", "", "Copy");
  copy.setAttribute("aria-label", `Copy ${text}`);
  copy.onclick = () => navigator.clipboard.writeText(text).then(() => "Copied", () => "Not copied")
    .then((outcome) => { copy.textContent = outcome; });
  copy.onblur = () => { copy.textContent = "Copy"; };
  return element("div", "command", element("code", "", text), copy);
}

const details = (title, ...parts) => element("details", "", element("summary", "", title), ...parts);

// Returns the place for the charts of a machine with this id, or of a service with this name.
const charts = (subject) => Object.assign(element("div", "charts"), { subject });

const failuresOf = (isAbout) => overview.events.filter((event) => event.isWarning && isAbout(event))
  .map(({ time, text }) => ({ time, text, tone: "bad" }));

// Makes a list show these items. Unchanged ones keep their nodes; changed ones keep the focus and open details.
function fill(list, items, keyOf, draw) {
  const controls = (node) => [...node.querySelectorAll("summary, button")];
  const former = new Map([...list.children].map((node) => [node.key, node]));
  let focused;
  const nodes = items.map((item) => {
    const [key, state] = [keyOf(item), JSON.stringify(item)];
    const old = former.get(key);
    former.delete(key);
    const node = old?.state === state ? old : Object.assign(draw(item), { key, state });
    if (old?.contains(document.activeElement)) focused = controls(node)[controls(old).indexOf(document.activeElement)];
    // Charts are drawn only for new figures, and keep the pointer.
    const [kept, place] = [old, node].map((it) => it?.querySelector(":scope > .charts"));
    if (kept && place && kept !== place) place.replaceWith(Object.assign(kept, { subject: place.subject }));
    if (old?.querySelector("details[open]")) node.querySelector("details")?.setAttribute("open", "");
    return node;
  });
  const kept = new Set(nodes);
  [...list.children].filter((node) => !kept.has(node)).forEach((node) => node.remove());
  nodes.forEach((node, at) => list.children[at] === node || list.insertBefore(node, list.children[at] ?? null));
  focused?.focus({ preventScroll: true });
}

function section(name, summary, items, keyOf, draw) {
  const root = document.getElementById(name);
  const shown = items.slice(0, limits[name]);
  root.querySelector(".summary").textContent = summary;
  fill(root.querySelector("ul"), shown, keyOf, draw);
  const more = root.querySelector(".more");
  if (more) {
    more.hidden = shown.length === items.length;
    more.textContent = `Show more (${items.length - shown.length} hidden)`;
  }
}

function drawProblem({ name, text, command: mend, accept, lostMachine, isDoubt }) {
  return element("li", lostMachine && name !== "machines" ? "effect" : "",
    element("strong", "", isDoubt ? `unknown (${name}): ` : `${name}: `), text, command(mend),
    accept && [quiet("or, to accept it:"), command(accept)]);
}

function showProblems() {
  const { verdict, areas, problems, doubts } = overview;
  const total = areas.reduce((sum, row) => sum + row.problems.length, 0);
  const unknown = areas.filter((row) => row.verdict === "unknown").map(({ name }) => name);
  const heading = {
    kept: `${SIGNS.good} All is well`,
    unknown: `No problem is known. Unknown: ${unknown.join(", ")}`,
    broken: `${SIGNS.bad} ${counted(total, "problem")}`,
  }[verdict];
  const root = document.getElementById("problems");
  root.className = `wide ${VERDICTS[verdict]}`;
  // A screen reader reads the heading again after each write.
  if (root.firstElementChild.textContent !== heading) root.firstElementChild.textContent = heading;
  const lines = [...problems, ...doubts.map((doubt) => ({ ...doubt, isDoubt: true }))];
  fill(root.querySelector("ul"), lines, ({ name, text }) => name + text, drawProblem);
}

function showPromises() {
  const { areas } = overview;
  const kept = areas.filter(({ verdict }) => verdict === "kept").length;
  section("promises", `${kept} of ${areas.length} are kept`, areas, ({ name }) => name, ({ name, promise, verdict, seenAt }) => (
    element("li", "", line(element("strong", "", name), quiet(seenAt ? `seen ${localTime(seenAt)}` : ""),
      atEnd(badge(VERDICTS[verdict], verdict))), quiet(promise))));
}

const failedDaemons = (machine) => Object.keys(machine.daemons).filter((name) => !machine.daemons[name]);
const isBroken = (instance) => CONDITIONS[instance.condition] === "bad";

function machineState(machine) {
  if (machine.attendance !== "present") return machine.attendance === "lost" ? ["bad", "lost"] : ["idle", "left"];
  const { fullDisks, fillingDisks, oomKills } = machine.conditions;
  if (fullDisks.length || fillingDisks || oomKills || failedDaemons(machine).length || machine.instances.some(isBroken)) {
    return ["bad", "in trouble"];
  }
  return machine.isDrained ? ["busy", "drained"] : ["good", "up"];
}

function tile({ unit, condition, version }) {
  const node = element("li", `badge ${CONDITIONS[condition]}`, `${SIGNS[CONDITIONS[condition]]} ${shortName(unit)}`,
    version && ` v${version}`, element("span", condition === "healthy" ? "hidden-text" : "", ` ${condition}`));
  node.title = `${unit}: ${condition}`;
  return node;
}

function drawMachine(machine) {
  const [tone, state] = machineState(machine);
  const isPresent = machine.attendance === "present";
  const rank = (instance) => Object.keys(CONDITIONS).indexOf(instance.condition);
  const tiles = machine.instances.toSorted((one, other) => rank(one) - rank(other)).slice(0, TILES_MAX);
  const hidden = machine.instances.length - tiles.length;
  const gauge = (name, percent) => element("div", "", quiet(`${name} `), `${percent} %`,
    bar(percent, percent >= NEARLY_FULL_PERCENT ? "bad" : ""));
  const { usage, metadata } = machine;
  const id = quoted(machine.id);
  const about = [isPresent && machine.role, machine.name !== machine.address && machine.address, machine.osVersion];
  return element("li", tone,
    element("div", "", line(element("h3", "", machine.name), atEnd(badge(tone, state))), quiet(about.filter(Boolean).join(" · "))),
    charts({ id: machine.id, happenings: machine.happenings }),
    usage && element("div", "usage", gauge("CPU", usage.cpu), gauge("Memory", usage.memory), gauge("Disk", usage.disk)),
    tiles.length > 0 && element("ul", "tiles", tiles.map(tile), hidden > 0 && element("li", "badge idle", `${hidden} more`)),
    failedDaemons(machine).map((name) => failure(`${name} has failed`)),
    tiles.filter((one) => isBroken(one) && one.failure).slice(0, 2).map((one) => failure(`${shortName(one.unit)}: ${one.failure}`)),
    isPresent && details("Metadata and commands",
      element("p", "quiet", Object.entries(metadata).map((pair) => pair.join("=")).join(", ")),
      [`fleetctl ssh ${id}`, `corebox ${machine.isDrained ? "undrain" : "drain"} ${id}`].map(command)));
}

function showMachines() {
  const wanted = filter.value.trim().toLowerCase();
  const words = (machine) => [machine.id, machine.name, machine.address, machine.role, machine.osVersion,
    ...Object.entries(machine.metadata).map((pair) => pair.join("=")), ...machine.instances.map((one) => one.unit)];
  const fitting = overview.machines.filter((machine) => !wanted || words(machine).some((word) => word.toLowerCase().includes(wanted)));
  const rank = new Map(fitting.map((machine) => [machine, ["bad", "busy", "good", "idle"].indexOf(machineState(machine)[0])]));
  const { compare } = new Intl.Collator("en", { numeric: true });
  fitting.sort((one, other) => rank.get(one) - rank.get(other) || compare(one.name, other.name));
  const summary = wanted ? `${fitting.length} of ${overview.machines.length} match` : area("machines");
  const withMarks = (machine) => (
    { ...machine, happenings: failuresOf(({ kind, subject }) => kind === "machine" && subject === machine.name) });
  const items = fitting.map((machine, at) => (at < limits.machines ? withMarks(machine) : machine));
  section("machines", summary, items, (machine) => machine.id, drawMachine);
  drawCharts();
}

function logsButton(name) {
  const button = element("button", "action", "Logs");
  button.setAttribute("aria-label", `Logs of ${name}`);
  return Object.assign(button, { logsOf: name, onclick: () => openLogs(name) });
}

function link(url) {
  const node = element("a", "", `${new URL(url).host} ↗`);
  return Object.assign(node, { href: url, target: "_blank", rel: "noreferrer" });
}

// Returns the work of a service in a few words.
function extent({ isStopped, isJob, runs, healthy, wanted, stable, next }) {
  if (isStopped) return "no instances";
  if (!stable && !next) return "no version runs";
  if (runs?.next) return `next run ${localTime(runs.next).slice(0, -3)}`;
  // A deploy starts an instance before it stops one.
  return isJob ? "job" : `${Math.min(healthy, wanted)} of ${wanted} healthy`;
}

function drawService(service) {
  const name = quoted(service.shortName);
  const { stable, next, wanted, updated, load, restarts, imageUpdate } = service;
  const author = service.askedBy ? `, asked by ${service.askedBy}` : "";
  const history = service.versions.toReversed().map(({ number, time, failure: why }) => (
    element("p", "quiet", `version ${number}, ${localTime(time)}${why ? `: ${why}` : ""}`)));
  const instances = service.places.map(({ unit, machine, condition, startedAt, restarts: own }) => element("p", "",
    `${shortName(unit)} on ${machine}`, quiet(` · ${condition}${startedAt ? ` · up since ${localTime(startedAt)}` : ""}${own ? ` · ${counted(own, "restart")}` : ""}`)));
  const commands = [service.phase === "waiting" && `promote ${name}`, `logs -f ${name}`, `stats ${name}`,
    service.canRollBack && `rollback ${name}`, service.canGrow && `scale ${name} ${wanted + 1}`];
  const figure = (label, text) => element("span", "figure", load ? [quiet(`${label} `), text] : []);
  const row = element("summary", "service",
    element("strong", "", service.shortName),
    element("code", "quiet", service.imageLabel),
    element("span", "", [stable, next].filter(Boolean).map((number) => `v${number}`).join(" → "), quiet(` · ${extent(service)}`),
      restarts > 0 && [quiet(" · "), element("span", "failure", counted(restarts, "restart"))]),
    figure("CPU", `${(load?.cpu / 10).toFixed(load?.cpu < 100 ? 1 : 0)} %`),
    figure("Memory", size(load?.memory * 1024)),
    atEnd(service.isStopped ? badge("idle", "stopped") : badge(PHASES[service.phase], service.phase)));
  row.title = "Instances, versions and commands";
  return element("li", "with-action",
    element("details", "", row, instances, history, commands.filter(Boolean).map((words) => command(`corebox ${words}`))),
    logsButton(service.shortName),
    charts({ name: service.shortName.toLowerCase(), happenings: service.happenings }),
    imageUpdate && (failure(imageUpdate.failure && `The update to the newer image of ${imageUpdate.tag} has failed: ${imageUpdate.failure}`)
      || element("p", "", badge("busy", "newer image"), quiet(` ${imageUpdate.tag}, since ${localTime(imageUpdate.since).slice(0, -3)}; see corebox outdated`))),
    next && element("div", "", quiet(`${updated} of ${wanted} have version ${next}${author}`), bar(100 * updated / Math.max(wanted, 1))),
    failure(service.problem || (service.hasReturned && `The last deploy has failed: ${service.versions.at(-1).failure}`)));
}

function drawVolume({ name, place, bytes, lastBackup, skipped }) {
  const backup = lastBackup && !skipped ? badge("good", `backed up ${localTime(lastBackup).slice(0, -3)}`)
    : badge("idle", skipped ? `no backup: ${skipped}` : "no backup yet");
  return element("li", "volume", line(quiet("Volume"), element("code", "", name),
    quiet([place && `on ${place}`, bytes !== null && size(bytes)].filter(Boolean).join(" · ")), atEnd(backup)));
}

function drawReleases({ releases }) {
  const draw = ({ number, time, by, commit, changes, state, hasFailed }) => element("div", "release",
    element("strong", "", String(number)), element("time", "", localTime(time).slice(0, -3)),
    element("span", "", changes, quiet([by && ` · by ${by}`, commit && ` · ${commit.slice(0, 7)}`].join(""))),
    element("span", hasFailed ? "failure" : state === "runs" ? "" : "quiet", state));
  const [last] = releases;
  return element("li", "volume", details(`${counted(releases.length, "release")}, the last at ${localTime(last.time).slice(0, -3)}`, releases.map(draw)));
}

// Adds the machines of its instances, and the marks of its charts.
function described(service, instances) {
  const isOwn = (name) => shortName(name).split("@")[0] === service.shortName;
  const deploys = service.versions.map(({ number, time }) => ({ time, text: `version ${number}`, tone: "deploy" }));
  const rollbacks = overview.events.filter(({ subject, text }) => subject === service.shortName && text.startsWith("rolls back"));
  deploys.push(...rollbacks.map(({ time, text }) => ({ time, text, tone: "deploy" })));
  const failures = failuresOf(({ kind, subject }) => kind !== "machine" && isOwn(subject));
  return { ...service, places: (instances.get(service.shortName) ?? []).slice(0, TILES_MAX), happenings: [...deploys, ...failures] };
}

// A stack keeps its node, so that each of its rows keeps the focus and its open details.
function showServices() {
  const rank = (service) => Object.keys(PHASES).indexOf(service.phase);
  const sorted = overview.services.toSorted((one, other) => rank(one) - rank(other) || one.stack.localeCompare(other.stack));
  const stacks = Map.groupBy(sorted, (service) => service.stack);
  const volumes = Map.groupBy(overview.volumes, (volume) => volume.stack);
  const places = new Map(overview.machines.map(({ id, name }) => [id, name]));
  const placed = overview.machines.flatMap(({ name, instances }) => instances.map((one) => ({ ...one, machine: name })));
  const instances = Map.groupBy(placed, ({ unit }) => shortName(unit).split("@")[0]);
  const summary = stacks.size ? `${overview.services.length} in ${counted(stacks.size, "stack")}` : ifKnown("none yet; corebox deploy starts one");
  section("services", summary, [...stacks.keys()], (name) => name, (name) => (
    element("li", "", line(element("h3", "", name), element("span", "sites"), atEnd(logsButton(name))), element("ul", "rows"))));

  for (const node of document.querySelector(".stacks").children) {
    const services = stacks.get(node.key).toSorted((one, other) => one.name.localeCompare(other.name))
      .map((service) => described(service, instances));
    const releases = Object.hasOwn(overview.releases, node.key) ? overview.releases[node.key] : [];
    const own = (volumes.get(node.key) ?? []).map((volume) => ({ ...volume, place: places.get(volume.machine) }));
    fill(node.querySelector(".sites"), [...new Set(services.flatMap((service) => service.sites))], (url) => url, link);
    fill(node.querySelector("ul"), [...services, ...own, ...(releases.length ? [{ name: "", releases }] : [])], (item) => item.name,
      (item) => (item.phase ? drawService : item.releases ? drawReleases : drawVolume)(item));
  }
  drawCharts();
}

function drawRoute({ rule, target, healthy }) {
  const state = healthy === null ? quiet("by vctl") : badge(healthy ? "good" : "bad", `${healthy} healthy`);
  return element("li", "", line(element("code", "", rule), quiet(`→ ${target}`), atEnd(state)));
}

function drawCertificate({ name, notAfter, failure: why }) {
  const isValid = notAfter * 1000 > Date.now();
  const state = isValid ? badge(why ? "busy" : "good", `valid until ${localTime(notAfter).slice(0, 10)}`)
    : badge(notAfter || why ? "bad" : "busy", notAfter ? "expired" : "not issued");
  return element("li", "", line(element("strong", "", name), quiet("certificate"), atEnd(state)), failure(why));
}

function showRoutes() {
  const { routes, certificates } = overview;
  section("routes", ifKnown(`${counted(routes.length, "route")}, ${counted(certificates.length, "certificate")}`),
    [...routes, ...certificates], (item) => item.name ?? item.rule + item.target,
    (item) => (item.name === undefined ? drawRoute(item) : drawCertificate(item)));
}

function showStore() {
  const backup = overview.lastBackup ? `; last backup of the store itself ${localTime(overview.lastBackup)}` : "";
  section("store", area("store") + backup, overview.members, (member) => member.id, (member) => (
    element("li", "", line(element("strong", "", member.label || member.id), quiet(member.url), member.isLeader && quiet("leader"),
      atEnd(member.isHealthy ? badge("good", "healthy") : badge("bad", "unhealthy"))))));
}

function showUpdates() {
  const { machines, reboots } = overview;
  const present = machines.filter((machine) => machine.attendance === "present");
  const versions = [...Map.groupBy(present, (machine) => machine.osVersion || "unknown")]
    .map(([version, all]) => ({ version, count: all.length }));
  const named = reboots.map((reboot) => ({ ...reboot, name: machines.find(({ id }) => id === reboot.id)?.name ?? reboot.id }));
  const drawReboot = ({ id, name, reason, since, trouble }) => element("li", "",
    line(element("strong", "", name), quiet(`${reason}, since ${localTime(since)}`),
      atEnd(trouble ? badge("bad", "stuck") : badge("busy", "rebooting"))),
    failure(trouble), trouble && command(`locksmithctl unlock ${quoted(id)}`));
  const drawVersion = ({ version, count }) => element("li", "", line(`version ${version}`, atEnd(quiet(counted(count, "machine")))));
  section("updates", reboots.length ? `${reboots.length} rebooting` : overview.outage ? "unknown" : "no machine is rebooting", [...named, ...versions],
    (item) => item.id ?? item.version, (item) => (item.id ? drawReboot(item) : drawVersion(item)));
}

function showEvents() {
  const summary = overview.events.length ? "the newest first" : ifKnown("none yet");
  section("events", summary, overview.events, (event) => event.number, ({ time, subject, text, isWarning }) => (
    element("li", "", element("time", "", localTime(time)),
      element("p", isWarning ? "failure" : "", isWarning && `${SIGNS.bad} `, element("strong", "", `${shortName(subject)} `), text))));
}

// Says why the data is old, or that it is live.
function showAge(why) {
  const banner = document.getElementById("stale");
  if (banner.textContent !== why) banner.textContent = why;
  banner.hidden = !why;
  document.body.classList.toggle("is-stale", Boolean(why));
  document.getElementById("pulse").replaceChildren(why ? badge("bad", "not live") : badge("good", "live"));
}

function show() {
  document.querySelector("main").hidden = false;
  [showProblems, showMachines, showServices, showRoutes, showStore, showUpdates, showPromises, showEvents].forEach((part) => part());
}

const oldSince = (seconds) => (seconds ? `This data is from ${localTime(seconds)}. ` : "");

async function follow() {
  let [seen, answeredAt] = [0, 0];
  for (;;) {
    const response = await authorized(`overview?after=${seen}`, AbortSignal.timeout(POLL_TIMEOUT_MS));
    if (response?.status === 401) {
      const why = location.hash ? "This token is not valid: it changes at each start of corebox dashboard. " : "";
      return showAge(`${oldSince(answeredAt)}${why}Open the URL that corebox dashboard has printed, with its token.`);
    }
    const edition = response?.status === 200 && await response.json().catch(() => null);
    if (!edition && response?.status !== 204) {
      showAge(`${oldSince(overview?.outage?.since ?? answeredAt)}corebox dashboard does not answer.`);
      await new Promise((resolve) => { setTimeout(resolve, RETRY_DELAY_MS); });
      continue;
    }
    answeredAt = Date.now() / 1000;
    if (edition) {
      if (!overview) followCharts();
      let name;
      [seen, name, overview] = edition;
      document.getElementById("cluster").textContent = name;
      document.title = `${name} · CoreBox`;
      show();
    }
    const outage = overview?.outage;
    const age = oldSince(outage?.since) || (outage?.hasData ? "This is the last state that a member has. " : "");
    showAge(outage ? `${age}The store has no quorum, or is out of reach.` : overview ? "" : "Waiting for the store.");
  }
}

filter.oninput = showMachines;
for (const button of document.querySelectorAll(".more")) {
  button.onclick = () => { limits[button.parentElement.id] *= 4; show(); };
}
// Links would replace the token in the URL.
for (const button of document.querySelectorAll("nav button")) {
  button.onclick = () => {
    const target = document.getElementById(button.dataset.target);
    target.scrollIntoView();
    target.focus();
  };
}
onhashchange = () => location.reload();
follow();
