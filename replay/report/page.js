// The frame of the page: its data, the header, and the tabs. Under `replay serve` it keeps the data up to date.
const page = (() => {
  const POLL_LOG_MS = 1000, POLL_ENGINE_MS = 2500;
  const sections = [], listeners = [];
  let current = null, isConnected = true, engineAnswers = true;

  const page = {
    // PageData (page_data.py).
    data: JSON.parse($("data").textContent),
    // LiveContainer (container_monitor.py) by id. It is empty unless an engine answers.
    live: new Map(),

    // Adds a tab for the <section> with this id, whose address is #/ID or #/ID/ARGUMENT.
    //   update()         draws it, at the start and whenever page.data has changed (optional)
    //   show(argument)   is called when the user goes to it (optional)
    //   hide()           is called when the user goes to another section (optional)
    //   badge()          returns the number beside its title (optional)
    //   zone             names the zone of its times, if that is not the zone of `replay` (optional)
    addSection(section) {
      section.tab = $("tabs").appendChild(el("a", { href: `#/${section.id}` }, section.title, el("span.badge", { hidden: true })));
      sections.push(section);
    },

    // Adds a tab whose content comes from the engine, so that a report does not have it.
    //   refresh()        is called every few seconds while the tab is shown (optional)
    addEngineSection(section) {
      if (!isServed) return;
      page.addSection(section);
      let pending = null; // an engine that hangs would collect a request for each poll
      page.onChange(() => { if (current === section) pending ??= section.refresh?.().finally(() => { pending = null; }); });
    },

    // Calls a function whenever page.data or page.live has changed.
    onChange(listener) { listeners.push(listener); },

    // Sends a request to `replay serve`, and returns its JSON. A refusal is thrown with its message.
    async request(path, method = "GET") {
      const answer = await fetch(path, { method });
      if (!answer.ok) throw Object.assign(new Error(await answer.text()), { status: answer.status });
      return answer.status === 204 ? undefined : answer.json();
    },

    // Takes the engine's list of containers, or null if it does not answer.
    setLive(containers) {
      engineAnswers = containers !== null;
      page.live = new Map((containers ?? []).map((container) => [container.id, container]));
      drawConnection();
      for (const listener of listeners) listener();
    },
  };
  const isServed = location.protocol.startsWith("http");

  function draw() {
    const { host, marks, cut } = page.data, end = marks.at(-1);
    $("host").textContent = host || "Replay";
    drawZone();
    document.title = host ? `${host} · Replay` : "Replay";
    $("span").textContent = !end ? "No events." : `${counted(marks.length, "event")} from ${dayAndClock(marks[0].time_ms)} to ${dayAndClock(end.time_ms)}, `
      + `${moment(end.time_ms).year} (${zone(end.time_ms)}).${cut ? ` The page leaves out ${counted(cut, "older event")}.` : ""}`;
    fillIfChanged($("errors"), page.data.errors, () => page.data.errors.map((cause) => el("p", {}, el("b", {}, "Error: "), cause)));
    for (const section of sections) {
      section.update?.();
      const count = section.badge?.() ?? 0;
      Object.assign(section.tab.lastChild, { textContent: count, hidden: !count });
    }
    for (const listener of listeners) listener();
  }

  function drawZone() {
    const end = page.data.marks.at(-1);
    $("zone").textContent = `Times in ${current?.zone ?? zone(!isServed && end ? end.time_ms : Date.now())}`;
  }

  function drawConnection() {
    const end = page.data.marks.at(-1);
    const problem = !isConnected ? "replay serve does not answer. This page may be out of date."
      : !engineAnswers ? "The engine does not answer. Containers are shown as it last recorded them." : "";
    $("connection").className = !isServed ? "" : problem ? "degraded" : "running";
    $("connection").textContent = !isServed ? `Report${end ? ` until ${dayAndClock(end.time_ms)}` : ""}` : problem ? "Offline" : "Live";
    if ($("problem").textContent !== problem) $("problem").textContent = problem;
  }

  // An event has the short address #@POSITION.
  function route() {
    const [, id, argument = ""] = location.hash.replace(/^#@/, "#/history/").split("/");
    const section = sections.find((section) => section.id === id) ?? sections[0];
    for (const other of sections) {
      $(other.id).classList.toggle("current", other === section);
      other.tab.ariaCurrent = other === section ? "page" : null;
    }
    if (section !== current) { current?.hide?.(); $("details").close(); scrollTo(0, 0); }
    current = section;
    drawZone();
    section.show?.(argument);
  }

  const sleep = (ms) => new Promise((done) => setTimeout(done, ms));

  // Returns page.data itself if nothing is new.
  async function newerData() {
    const { head, generation, marks, cut } = page.data, later = await page.request(`data?after=${head}`);
    if (later.generation !== generation) return page.request("data");
    return later.head === head ? page.data : { ...later, marks: marks.concat(later.marks), cut };
  }

  async function followLog() {
    for (;;) {
      await sleep(POLL_LOG_MS);
      const fresh = await newerData().catch((error) => {
        if (error.status === 403) location.reload(); // a new server, with a new password
      });
      isConnected = Boolean(fresh);
      drawConnection();
      if (!fresh || fresh === page.data) continue;
      page.data = fresh;
      draw();
    }
  }

  async function followEngine() {
    for (;;) {
      const containers = await page.request("present").catch(() => null);
      if (containers === undefined) return; // the log has no engine
      page.setLive(containers);
      await sleep(POLL_ENGINE_MS);
    }
  }

  addEventListener("hashchange", route);
  addEventListener("DOMContentLoaded", () => {
    draw(); drawConnection(); route();
    if (isServed) { followLog(); followEngine(); }
  });
  return page;
})();
