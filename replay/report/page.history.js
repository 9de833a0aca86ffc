// The section "History": the chart, its filters, the selected event, and the state at that moment. A moment is a position
// in the log, so filters, which hide events, do not change it.
(() => {
  const KINDS = ["swarm", "node", "service", "task", "secret", "config", "container", "network", "image", "volume", "engine"];
  const PARTY_GROUPS = { person: "People", container: "Containers", other: "Others" };
  const ROWS_MAX = 100, OPEN_ROWS_MAX = 12;
  let picture = page.data, marks = [];
  let shown = [], byPosition = new Map(), effects = new Map(), ofLane = [];
  let now = 0, chosen = null, timer = null;
  const toggled = new Map(); // by kind, the tables that the user has opened or closed
  const chart = new Chart($("chart"), $("canvas"), $("space")), hint = $("event").firstChild;

  const laneOf = (mark) => picture.lanes[mark.lane];
  const who = (mark) => picture.actors[mark.actor].text;
  const keyOf = (party) => `${party.kind}:${party.name}`; // Party (actors.py)
  const headline = (mark) => `${laneOf(mark).label} ${mark.sentence}`;
  const link = (mark) => el("a", { href: `#@${mark.position}` }, headline(mark));

  function index() {
    byPosition = new Map(marks.map((mark) => [mark.position, mark]));
    effects = new Map(); ofLane = picture.lanes.map(() => []);
    for (const mark of marks) {
      ofLane[mark.lane].push(mark);
      if (mark.cause) effects.set(mark.cause, [...(effects.get(mark.cause) || []), mark]);
    }
  }

  // Returns the last of some marks, in order of position, up to that moment; -1 for none.
  function lastBy(some, position) {
    let low = 0, high = some.length;
    while (low < high) { const middle = (low + high) >> 1; if (some[middle].position <= position) low = middle + 1; else high = middle; }
    return low - 1;
  }

  // -- filters -----------------------------------------------------------------------------------------------------
  function drawParties() {
    const selected = $("actor").value, parties = new Map(picture.actors.map(({ party }) => [keyOf(party), party]));
    const keys = [...parties.keys()].sort(new Intl.Collator("en", { numeric: true }).compare);
    const options = (kind) => keys.filter((key) => parties.get(key).kind === kind).map((value) => el("option", { value }, `by ${parties.get(value).name}`));
    fillIfChanged($("actor"), keys, () => [
      el("option", { value: "" }, "by everybody"), ...options("console"), ...options("engine"),
      ...Object.entries(PARTY_GROUPS).map(([kind, label]) => options(kind).length && el("optgroup", { label }, options(kind))),
    ]);
    const value = parties.has(selected) ? selected : "";
    if ($("actor").value !== value) $("actor").value = value;
  }

  function drawFilters() {
    drawParties();
    const checkbox = (kind) => el("label", {}, el("input", { type: "checkbox", value: kind, checked: true }), kind === "engine" || kind === "swarm" ? kind : `${kind}s`);
    reconcile($("kinds"), KINDS.filter((kind) => picture.lanes.some((lane) => lane.kind === kind)), (kind) => kind, checkbox, () => {});
  }

  function clearFilters() {
    $("object").value = ""; $("actor").value = ""; $("only-removals").checked = false;
    for (const box of document.querySelectorAll("#kinds input")) box.checked = true;
  }

  let wanted = [];
  function filter() {
    const word = $("object").value.trim().toLowerCase(), party = $("actor").value, onlyRemovals = $("only-removals").checked;
    const wantedActors = picture.actors.map((actor) => !party || keyOf(actor.party) === party);
    const kinds = new Set([...document.querySelectorAll("#kinds input:checked")].map((box) => box.value));
    wanted = picture.lanes.map((one) => kinds.has(one.kind) && (!word || [one.stream, one.group, one.container_group, ...one.names].some((name) => name.toLowerCase().includes(word))));
    shown = marks.filter((mark) => wanted[mark.lane] && wantedActors[mark.actor] && (mark.is_removal || !onlyRemovals));
    const used = new Set(shown.map((mark) => mark.lane));
    const group = (lane) => picture.lanes[lane].group, groups = new Set([...used].map(group));
    picture.lanes.forEach((one, lane) => { if (one.kind === "node" && groups.has(one.group)) used.add(lane); });
    const rows = [...used].sort((a, b) => group(a).localeCompare(group(b)) || KINDS.indexOf(picture.lanes[a].kind) - KINDS.indexOf(picture.lanes[b].kind)
      || picture.lanes[a].container_group.localeCompare(picture.lanes[b].container_group) || a - b);
    chart.show(shown, rows, picture, $("shorten").checked);
    $("slider").max = Math.max(0, shown.length - 1);
    update(false);
  }

  // -- the moment --------------------------------------------------------------------------------------------------
  function update(reveals = true) {
    const at = Math.max(0, lastBy(shown, now)), mark = shown[at];
    $("slider").value = at;
    const when = mark ? `${dayAndClock(mark.time_ms)} ${zone(mark.time_ms)}` : "";
    $("moment").textContent = when;
    $("slider").setAttribute("aria-valuetext", mark ? `${when}, ${headline(mark)}` : "nothing");
    chart.now = mark ? at : undefined;
    chart.chosen = chosen ? numberOf(chosen) : -1;
    chart.links = chosen ? links(chosen) : [];
    if (mark && reveals) chart.reveal(at);
    chart.draw();
    state();
  }

  function numberOf(mark) { const number = lastBy(shown, mark.position); return shown[number] === mark ? number : -1; }

  function links(mark) {
    const found = [], add = (from, to) => { const pair = [numberOf(from), numberOf(to)]; if (Math.min(...pair) >= 0) found.push(pair); };
    for (let to = mark, steps = 0; byPosition.has(to.cause) && steps < 50; steps++) { const from = byPosition.get(to.cause); add(from, to); to = from; }
    const follow = (from, depth) => { for (const to of effects.get(from.position) || []) { add(from, to); if (depth < 8) follow(to, depth + 1); } };
    follow(mark, 0);
    return found.slice(0, 500);
  }

  function state() {
    const tables = [], current = chosen && byPosition.has(chosen.position) ? chosen.lane : -1;
    for (const kind of KINDS.slice(0, -1)) {
      const living = [];
      picture.lanes.forEach((one, number) => {
        if (one.kind !== kind || !wanted[number]) return;
        const last = ofLane[number][lastBy(ofLane[number], now)] || { position: 0, status: one.status, says: one.says };
        if (last.status && !last.ended) living.push([number, last]);
      });
      if (!living.length) continue;
      living.sort((a, b) => (b[0] === current) - (a[0] === current) || b[1].position - a[1].position);
      tables.push({ kind, living, isCurrent: living[0][0] === current });
    }
    reconcile($("tables"), tables, (table) => table.kind, createTable, drawTable);
    $("nothing-there").textContent = tables.length ? "" : "Nothing yet.";
  }

  function createTable({ kind }) {
    const table = el("details", {}, el("summary", { onclick: () => toggled.set(kind, !table.open) }), el("table"), el("p.soft"));
    return table;
  }

  function drawTable(element, { kind, living, isCurrent }) {
    const [summary, table, rest] = element.children;
    element.open = toggled.get(kind) ?? (!isPhone() && (isCurrent || kind === "container" || living.length <= OPEN_ROWS_MAX));
    summary.textContent = counted(living.length, kind);
    rest.textContent = living.length > ROWS_MAX ? `and ${living.length - ROWS_MAX} more: filter by a name` : "";
    fill(table, living.slice(0, ROWS_MAX).map(([lane, mark], row) => {
      const { label } = picture.lanes[lane];
      return el(isCurrent && !row ? "tr.now" : "tr", {},
        el("td", {}, mark.position ? el("a", { href: `#@${mark.position}` }, label) : label),
        el("td", {}, el("span.dot", { style: `background: var(${colourOf(kind, mark)})` }), mark.status),
        el("td.soft", {}, mark.says.map((fact) => fact.join(" ")).join(" · ")));
    }));
  }

  function describe() {
    const cause = byPosition.get(chosen.cause), led = effects.get(chosen.position) || [];
    const request = marks.filter((mark) => (chosen.correlation ? mark.correlation === chosen.correlation : mark === chosen)), first = request[0], others = request.filter((mark) => mark !== chosen);
    const fact = (name, value) => (value ? [el("dt", {}, name), el("dd", {}, value)] : []);
    const list = (title, some) => (some.length ? [el("h4", {}, title), el("ul", {}, some.slice(0, 40).map((mark) => el("li", {}, link(mark))))] : []);
    const failure = picture.failures.find((one) => one.position === chosen.position);
    $("event").classList.toggle("bad", chosen.bad);
    fill($("event"), el("h3", {}, headline(chosen)), failure && el("p", {}, failure.text),
      failure?.output.length && el("pre", {}, failure.output.map((line) => el("div", {}, line))),
      el("dl", {},
        fact("when", `${dayAndClock(chosen.time_ms)} ${zone(chosen.time_ms)}`), fact("who", who(chosen)),
        fact("asked by", first.actor !== chosen.actor && who(first)), fact("because", cause && link(cause)),
        fact("event", `${chosen.source || `@${chosen.position}`} ${chosen.name}`)),
      list("Led to", led), list("Same request", others));
  }

  function choose(mark) {
    chosen = mark; now = mark.position;
    if (numberOf(mark) < 0) {
      // A filter hides the event. Links show it anyway.
      clearFilters();
      filter();
    }
    update(); describe();
    if (location.hash !== `#@${mark.position}`) history.replaceState(null, "", `#@${mark.position}`);
  }

  const move = (to) => { const mark = shown[Math.max(0, Math.min(shown.length - 1, to))]; if (mark) choose(mark); };
  const step = (by) => move(lastBy(shown, now) + by);

  // The argument of the address is the position of an event, or the first 12 digits of a container's id.
  function show(argument) {
    if (location.hash.startsWith("#@")) {
      if (byPosition.has(+argument)) choose(byPosition.get(+argument));
    } else if (argument) {
      clearFilters();
      $("object").value = argument;
      filter();
      move(shown.length - 1);
    } else update();
  }

  function takeData() {
    if (picture.generation !== page.data.generation) { // events, rows and actors have other numbers now
      chosen = null; now = Infinity;
      $("event").classList.remove("bad");
      fill($("event"), hint);
    }
    const atEnd = lastBy(marks, now) >= marks.length - 1 && !chosen;
    picture = page.data;
    marks = picture.marks;
    if (atEnd && marks.length) now = marks.at(-1).position;
    index(); drawFilters(); filter();
  }

  // -- input -------------------------------------------------------------------------------------------------------
  function listen() {
    for (const id of ["object", "actor", "only-removals", "shorten", "kinds"]) $(id).addEventListener("input", filter);
    $("filters").addEventListener("submit", (event) => event.preventDefault());
    $("slider").addEventListener("input", () => move(+$("slider").value));
    $("back").onclick = () => step(-1); $("next").onclick = () => step(1);
    $("in").onclick = () => chart.zoomBy(1.6); $("out").onclick = () => chart.zoomBy(1 / 1.6);
    $("fit").onclick = () => { chart.zoom = 1; chart.moveTo(0); };
    $("play").onclick = play;
    window.addEventListener("hashchange", () => { if (timer) play(); }); // or playing would take the address back
    window.addEventListener("resize", () => chart.draw());
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => chart.draw());
    document.addEventListener("keydown", (event) => {
      if (!$("history").classList.contains("current")) return;
      if (/INPUT|SELECT/.test(event.target.tagName) || event.ctrlKey || event.altKey || event.metaKey) return;
      const by = { ArrowLeft: -1, ArrowRight: 1, Home: -marks.length, End: marks.length }[event.key];
      if (by) { event.preventDefault(); step(by); }
    });
    pointer($("chart"), $("tip"));
  }

  function play() {
    if (timer) { clearInterval(timer); timer = null; } else {
      if (lastBy(shown, now) >= shown.length - 1) move(0);
      timer = setInterval(() => { if (lastBy(shown, now) >= shown.length - 1) play(); else step(1); }, 350);
    }
    $("play").textContent = timer ? "❚❚" : "▶"; $("play").setAttribute("aria-label", timer ? "Pause" : "Play");
  }

  function pointer(box, tip) {
    box.addEventListener("wheel", (event) => {
      if (!event.ctrlKey && !event.shiftKey && Math.abs(event.deltaX) < Math.abs(event.deltaY)) return;
      event.preventDefault();
      if (event.ctrlKey) chart.zoomBy(event.deltaY < 0 ? 1.25 : 0.8, Math.max(0, (event.offsetX - chart.label) / chart.span));
      else chart.moveTo(chart.offset + (event.deltaX || event.deltaY) / chart.width / chart.zoom);
    }, { passive: false });
    box.addEventListener("click", (event) => { const number = chart.at(event.clientX, event.clientY); if (number !== null) choose(shown[number]); });
    box.addEventListener("mouseleave", () => { tip.hidden = true; });
    box.addEventListener("mousemove", (event) => {
      const number = chart.at(event.clientX, event.clientY);
      tip.hidden = number === null; box.style.cursor = tip.hidden ? "" : "pointer";
      if (tip.hidden) return;
      const mark = shown[number], place = box.getBoundingClientRect();
      fill(tip, el("b", {}, headline(mark)), el("span.soft", {}, `${dayAndClock(mark.time_ms)} · ${who(mark)}`));
      tip.style.left = `${Math.max(0, Math.min(event.clientX - place.left + 14, chart.width - tip.offsetWidth - 8))}px`;
      tip.style.top = `${event.clientY - place.top + box.scrollTop + 14}px`;
    });
  }

  listen();
  page.addSection({ id: "history", title: "History", update: takeData, show });
})();
