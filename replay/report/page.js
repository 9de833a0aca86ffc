// The page: failures, the selected moment, filters, and the selected event. A moment is a position in the log, so filters,
// which hide events, do not change it. `replay serve` adds new events.
(() => {
  const $ = (id) => document.getElementById(id);
  const KINDS = ["swarm", "node", "service", "task", "secret", "config", "container", "network", "image", "volume", "engine"], ROWS_MAX = 100, FAILURES_FIRST = 5;
  let picture = JSON.parse($("data").textContent), marks = picture.marks;
  let shown = [], byPosition = new Map(), effects = new Map(), ofLane = [];
  let now = marks.length ? marks[marks.length - 1].position : 0, chosen = null, timer = null, allFailures = false;
  const chart = new Chart($("chart"), $("canvas"), $("space"));

  const escape = (text) => String(text).replace(/[&<>"]/g, (c) => ({ "&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;" })[c]);
  const zone = (ms) => new Intl.DateTimeFormat("en-GB", { timeZoneName: "short" }).formatToParts(ms).find((part) => part.type === "timeZoneName").value;
  const short = (ms) => { const when = moment(ms); return `${when.day} ${when.clock}`; };
  const laneOf = (mark) => picture.lanes[mark.lane];
  const link = (mark) => `<a href="#@${mark.position}">${escape(laneOf(mark).label)} ${escape(mark.sentence)}</a>`;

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

  // -- what went wrong ---------------------------------------------------------------------------------------------
  function failures() {
    const found = picture.failures || [], some = allFailures ? found : found.slice(0, FAILURES_FIRST);
    $("failures").innerHTML = some.map((one) => `<li><a href="#@${one.position}"><time>${short(one.time_ms)}</time><span>${escape(one.text)}</span></a></li>`).join("")
      || '<li class="well">Nothing.</li>';
    $("more").hidden = found.length <= FAILURES_FIRST;
    $("more").textContent = allFailures ? "Show fewer" : `Show all ${found.length}`;
  }

  function header() {
    const name = picture.host || "Replay", end = marks[marks.length - 1];
    $("host").textContent = name; document.title = `${name}: what happened`;
    const cut = picture.cut ? ` (${picture.cut} older ones are not on this page)` : "";
    $("span").textContent = end ? `${marks.length} events${cut}, from ${short(marks[0].time_ms)} to ${short(end.time_ms)}, ${moment(end.time_ms).year} (${zone(end.time_ms)})` : "no events";
    const kept = $("actor").value;
    $("actor").innerHTML = '<option value="">by everybody</option>' + picture.actors.map((one, number) => `<option value="${number}">${escape(one)}</option>`).join("");
    $("actor").value = kept;
  }

  // -- filters -----------------------------------------------------------------------------------------------------
  let wanted = [];
  function filter() {
    const word = $("object").value.trim().toLowerCase(), actor = $("actor").value;
    const kinds = new Set([...document.querySelectorAll("#kinds input:checked")].map((box) => box.value));
    wanted = picture.lanes.map((one) => kinds.has(one.kind) && (!word || [one.stream, one.group, ...one.names].some((name) => name.toLowerCase().includes(word))));
    shown = marks.filter((mark) => wanted[mark.lane] && (actor === "" || mark.actor === +actor));
    const used = new Set(shown.map((mark) => mark.lane));
    const group = (lane) => picture.lanes[lane].group, groups = new Set([...used].map(group));
    picture.lanes.forEach((one, lane) => { if (one.kind === "node" && groups.has(one.group)) used.add(lane); });
    const rows = [...used].sort((a, b) => group(a).localeCompare(group(b)) || KINDS.indexOf(picture.lanes[a].kind) - KINDS.indexOf(picture.lanes[b].kind) || a - b);
    chart.show(shown, rows, picture, $("shorten").checked);
    $("slider").max = Math.max(0, shown.length - 1);
    update(false);
  }

  // -- the moment --------------------------------------------------------------------------------------------------
  function update(reveals = true) {
    const at = Math.max(0, lastBy(shown, now)), mark = shown[at];
    $("slider").value = at;
    const when = mark ? `${short(mark.time_ms)} ${zone(mark.time_ms)}` : "";
    $("moment").textContent = when;
    $("slider").setAttribute("aria-valuetext", mark ? `${when}, ${laneOf(mark).label} ${mark.sentence}` : "nothing");
    for (const one of document.querySelectorAll("#failures a")) one.toggleAttribute("aria-current", chosen && one.hash === `#@${chosen.position}`);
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
    const out = [], current = chosen && byPosition.has(chosen.position) ? chosen.lane : -1;
    for (const kind of KINDS.slice(0, -1)) {
      const living = [];
      picture.lanes.forEach((one, number) => {
        if (one.kind !== kind || !wanted[number]) return;
        const last = ofLane[number][lastBy(ofLane[number], now)] || { position: 0, status: one.status, says: one.says };
        if (last.status && !last.ended) living.push([number, last]);
      });
      if (!living.length) continue;
      living.sort((a, b) => (b[0] === current) - (a[0] === current) || b[1].position - a[1].position);
      out.push(`<h4>${living.length} ${kind}${living.length > 1 ? "s" : ""}</h4><table>`);
      for (const [number, one] of living.slice(0, ROWS_MAX)) {
        const said = one.says.map(([key, value]) => `${escape(key)} ${escape(value)}`).join(" · "), label = escape(picture.lanes[number].label);
        out.push(`<tr${number === current ? ' class="now"' : ""}><td>${one.position ? `<a href="#@${one.position}">${label}</a>` : label}</td><td><span class="dot" style="background:var(${colourOf(kind, one)})"></span>${escape(one.status)}</td><td class="says">${said}</td></tr>`);
      }
      out.push("</table>", living.length > ROWS_MAX ? `<p class="soft">and ${living.length - ROWS_MAX} more: filter by a name</p>` : "");
    }
    $("state").innerHTML = `<h2>What was there ${$("moment").textContent ? "then" : ""}</h2>${out.join("") || '<p class="soft">Nothing yet.</p>'}`;
  }

  function describe() {
    const cause = byPosition.get(chosen.cause), led = effects.get(chosen.position) || [];
    const request = marks.filter((mark) => (chosen.correlation ? mark.correlation === chosen.correlation : mark === chosen)), first = request[0], others = request.filter((mark) => mark !== chosen);
    const asked = first.actor === chosen.actor ? "" : `<dt>asked by</dt><dd>${escape(picture.actors[first.actor])}</dd>`;
    const list = (title, some) => (some.length ? `<h4>${title}</h4><ul>${some.slice(0, 40).map((mark) => `<li>${link(mark)}</li>`).join("")}</ul>` : "");
    const failure = (picture.failures || []).find((one) => one.position === chosen.position);
    $("event").className = chosen.bad ? "bad" : "";
    $("event").innerHTML = `<h3>${escape(laneOf(chosen).label)} ${escape(chosen.sentence)}</h3>${failure ? `<p>${escape(failure.text)}</p>` : ""}
      <dl><dt>when</dt><dd>${short(chosen.time_ms)} ${zone(chosen.time_ms)}</dd><dt>who</dt><dd>${escape(picture.actors[chosen.actor])}</dd>${asked}
      ${cause ? `<dt>because</dt><dd>${link(cause)}</dd>` : ""}<dt>event</dt><dd>${escape(chosen.source || `@${chosen.position}`)} ${escape(chosen.name)}</dd></dl>
      ${list("Led to", led)}${list("Same request", others)}`;
  }

  function choose(mark) {
    chosen = mark; now = mark.position;
    if (numberOf(mark) < 0) {
      // A filter hides the event. Links show it anyway.
      $("object").value = ""; $("actor").value = "";
      for (const box of document.querySelectorAll("#kinds input")) box.checked = true;
      filter();
    }
    update(); describe();
    if (location.hash !== `#@${mark.position}`) history.replaceState(null, "", `#@${mark.position}`);
  }

  const move = (to) => { const mark = shown[Math.max(0, Math.min(shown.length - 1, to))]; if (mark) choose(mark); };
  const step = (by) => move(lastBy(shown, now) + by);

  function follow() {
    const mark = location.hash.startsWith("#@") && byPosition.get(+location.hash.slice(2));
    if (mark && mark !== chosen) choose(mark);
  }

  // -- hands -------------------------------------------------------------------------------------------------------
  function listen() {
    $("kinds").insertAdjacentHTML("beforeend", KINDS.filter((kind) => picture.lanes.some((one) => one.kind === kind))
      .map((kind) => `<label><input type="checkbox" value="${kind}" checked>${kind}${kind === "engine" || kind === "swarm" ? "" : "s"}</label>`).join(""));
    for (const id of ["object", "actor", "shorten", "kinds"]) $(id).addEventListener("input", filter);
    $("filters").addEventListener("submit", (event) => event.preventDefault());
    $("slider").addEventListener("input", () => move(+$("slider").value));
    $("back").onclick = () => step(-1); $("next").onclick = () => step(1);
    $("in").onclick = () => chart.zoomBy(1.6); $("out").onclick = () => chart.zoomBy(1 / 1.6);
    $("fit").onclick = () => { chart.zoom = 1; chart.moveTo(0); };
    $("more").onclick = () => { allFailures = !allFailures; failures(); update(); };
    $("play").onclick = play;
    window.addEventListener("hashchange", follow);
    window.addEventListener("resize", () => chart.draw());
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => chart.draw());
    document.addEventListener("keydown", (event) => {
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
      tip.innerHTML = `<b>${escape(laneOf(mark).label)} ${escape(mark.sentence)}</b><span class="soft">${short(mark.time_ms)} · ${escape(picture.actors[mark.actor])}</span>`;
      tip.style.left = `${Math.max(0, Math.min(event.clientX - place.left + 14, chart.width - tip.offsetWidth - 8))}px`;
      tip.style.top = `${event.clientY - place.top + box.scrollTop + 14}px`;
    });
  }

  async function live() {
    for (;;) {
      await new Promise((done) => setTimeout(done, 1000));
      try {
        const fresh = await (await fetch(`data?after=${picture.head}`)).json();
        if (fresh.head === picture.head) continue;
        const atEnd = lastBy(marks, now) >= marks.length - 1 && !chosen;
        marks = marks.concat(fresh.marks);
        picture = { ...fresh, marks, cut: picture.cut };
        if (atEnd && marks.length) now = marks[marks.length - 1].position;
        index(); header(); failures(); filter();
      } catch { /* The host may be unreachable for a while; the next request follows. */ }
    }
  }

  index(); header(); failures(); listen(); filter(); follow();
  if (location.protocol.startsWith("http")) live();
})();
