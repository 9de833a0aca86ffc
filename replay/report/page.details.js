// The panel of one container: its state, its buttons under `--control`, and its output.
// showDetails(id) opens it, and closes it for "".
const showDetails = (() => {
  const dialog = $("details"), output = $("output");
  const pending = new Map(), errors = new Map(); // by id: the action that is waited for, and why the last one failed
  let id = "", lines = null, outputError = "", isReading = false;

  function draw() {
    if (!dialog.open) return;
    const card = page.data.cards.find((card) => card.id === id), live = page.live.get(id);
    if (!card) { dialog.close(); return; } // it was removed
    const fact = (name, value) => (value.length ? [el("dt", {}, name), el("dd", {}, value)] : []);
    dialog.className = card.tone;
    fillIfChanged($("details-title"), [card.tone, card.name], () => [drawing(card.tone), el("span", {}, card.name)]);
    fillIfChanged($("facts"), [card, live?.probe_output], () => [
      el("p.status", {}, el("b", {}, card.status), card.detail && ` · ${card.detail}`),
      card.explanation && el("p", {}, card.explanation),
      el("dl", {},
        fact("Health check", live?.probe_output ?? ""),
        fact("Started", card.explanation || !card.since_ms ? "" : dayAndClock(card.since_ms)), fact("Image", card.image),
        fact(GROUP_KINDS[card.group?.kind], card.group?.name ?? ""), fact("Host", card.host), fact("Ports", portList(card)), fact("ID", id.slice(0, 12))),
    ]);
    $("its-history").href = `#/history/${id.slice(0, 12)}`;
    fillIfChanged($("usage"), live ?? null, () => [usage(live, "cpu"), usage(live, "memory")]);
    drawActions(card, live?.actions ?? []);
    drawOutput();
    if (live) readOutput();
  }

  function drawActions(card, actions) {
    // The second click of a double click would hit the button that has taken this one's place.
    const button = (value) => el("button", { value, ariaLabel: `${value} ${card.name}`, onclick: (event) => event.detail > 1 || change(card, value) }, value);
    fillIfChanged($("actions"), [id, card.name, actions], () => actions.map(button));
    for (const button of $("actions").children) button.disabled = pending.has(id);
    $("outcome").className = errors.has(id) ? "error" : "soft";
    fillIfChanged($("outcome"), [pending.get(id), errors.get(id)], () => (pending.has(id) ? `Waiting for the engine to ${pending.get(id)} it…` : errors.get(id)));
  }

  async function change(card, action) {
    if (action === "remove" && !confirm(`Remove ${card.name}, with its files and its output? Its volumes stay.`)) return;
    pending.set(card.id, action);
    errors.delete(card.id);
    draw();
    try {
      page.setLive(await page.request(`${action}?id=${card.id}`, "POST"));
    } catch (error) {
      errors.set(card.id, `Cannot ${action} it: ${error.message}`);
    }
    pending.delete(card.id);
    draw();
  }

  async function readOutput() {
    if (isReading) return;
    isReading = true;
    const asked = id, answer = await page.request(`output?id=${id}`).catch((error) => error);
    isReading = false;
    if (asked !== id) { draw(); return; }
    if (answer instanceof Error) outputError = `Cannot read its output: ${answer.message}`;
    // New lines would move the text from under a user who reads further up, or who selects some.
    else if (!lines || (isAtEnd() && !isSelecting())) { lines = answer; outputError = ""; }
    drawOutput();
  }

  const isAtEnd = () => output.scrollHeight - output.scrollTop - output.clientHeight < 8;
  const isSelecting = () => !getSelection().isCollapsed && output.contains(getSelection().anchorNode);

  function drawOutput() {
    const word = $("output-search").value, isLive = page.live.has(id);
    const beforeFailure = page.data.failures.find((failure) => failure.container_id === id)?.output ?? [];
    const all = lines ?? (isLive ? [] : beforeFailure.map((text) => ({ text })));
    const pattern = new RegExp(`(${word.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i");
    const matching = all.filter((line) => pattern.test(line.text));
    const highlighted = (text) => (word ? text.split(pattern).map((part, index) => (index % 2 ? el("mark", {}, part) : part)) : text);
    const time = (ms) => el("time", { title: `${dayAndClock(ms)} ${zone(ms)}` }, el("span.day", {}, `${moment(ms).day} `), `${moment(ms).clock}.${String(Math.floor(ms % 1000)).padStart(3, "0")} `);
    const follows = isAtEnd();
    fillIfChanged(output, [matching, word], () => matching.map((line) => el(line.is_stderr ? "div.stderr" : "div", {}, line.time_ms && time(line.time_ms), el("span", {}, highlighted(line.text)))));
    if (follows) output.scrollTop = output.scrollHeight;
    const count = word ? `${matching.length} of ${counted(all.length, "line")}` : counted(all.length, "line");
    const note = outputError || (lines ? (all.length ? count : "No output yet.") : isLive ? "Reading…"
      : all.length ? `${count} from before its last failure` : "Output is shown while replay serve runs beside the engine.");
    fillIfChanged($("output-note"), note, () => note);
    $("output-tools").hidden = output.hidden = !all.length && !isLive;
  }

  $("output-search").oninput = () => { drawOutput(); output.scrollTop = output.scrollHeight; };
  $("output-times").oninput = (event) => output.classList.toggle("without-times", !event.target.checked);
  $("close").onclick = () => dialog.close();
  dialog.onmousedown = (event) => { if (event.target === dialog) dialog.close(); }; // on the backdrop
  dialog.onclose = () => { if (!dialog.open && location.hash === `#/containers/${id}`) history.replaceState(null, "", "#/containers"); };
  page.onChange(draw);

  return (containerId) => {
    if (!containerId) { dialog.close(); return; }
    id = containerId; lines = null; outputError = ""; $("output-search").value = "";
    if (!dialog.open) dialog.showModal();
    draw();
  };
})();
