// The panel of one container: its state, its buttons under `--control`, and its output.
// showDetails(id) opens it, and closes it for "".
const showDetails = (() => {
  const dialog = $("details"), output = $("output");
  const pending = new Map(), errors = new Map(); // by id: the action that is waited for, and why the last one failed
  const TYPING_PAUSE_MS = 300, SHOWN_LINES_MAX = 1000;
  // `tail` has the last lines, and `found` the result of a search in older ones. Both are an Excerpt (output_search.py).
  let id = "", tail = null, found = null, outputError = "", isReading = false, isSearching = false, typingTimer = null;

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
        fact(GROUP_KINDS[card.group?.kind], card.group?.name ?? ""), fact("Host", card.host), fact("Ports", portList(card)), fact("ID", id.slice(0, 12)),
        fact("Removal", card.auto_remove ? "when it stops (--rm)" : "")),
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

  // Returns what the user must confirm before an action that removes the container; "" for any other action.
  function questionBefore(card, action) {
    if (action === "stop" && card.auto_remove) {
      return `Stop and remove ${card.name}? It was created with --rm, so a stop deletes it, with its files, its output and its anonymous volumes. The container cannot be restored.`;
    }
    return action === "remove" ? `Remove ${card.name}, with its files and its output? Its volumes stay.` : "";
  }

  async function change(card, action) {
    const question = questionBefore(card, action);
    if (question && !confirm(question)) return;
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
    else if (!tail || (isAtEnd() && !isSelecting())) { tail = answer; outputError = ""; extendSearch(); }
    if (!typingTimer) search();
    drawOutput();
  }

  const searchWord = () => $("output-search").value;
  const patternOf = (word) => new RegExp(`(${word.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i");
  const needsSearch = () => dialog.open && searchWord() && tail && !tail.is_whole && !found;

  // Asks for the matches in older lines, one search at a time.
  async function search() {
    if (isSearching || !needsSearch()) return;
    isSearching = true;
    const asked = { id, search: searchWord() }, answer = await page.request(`output?${new URLSearchParams(asked)}`).catch((error) => ({ error }));
    isSearching = false;
    if (asked.id !== id || asked.search !== searchWord()) { search(); return; }
    found = answer;
    drawOutput();
    output.scrollTop = output.scrollHeight;
  }

  // Adds the matches in new lines to those of the search.
  function extendSearch() {
    if (!found?.lines || found.hasGap) return;
    const newer = tail.lines.filter((line) => line.time_ms > found.until_ms), pattern = patternOf(searchWord());
    if (!newer.length) return;
    if (newer.length === tail.lines.length) { found.hasGap = true; return; }
    const matching = newer.filter((line) => pattern.test(line.text));
    found.lines = found.lines.concat(matching).slice(-SHOWN_LINES_MAX);
    found.matches += matching.length;
    found.searched += newer.length;
    found.until_ms = tail.until_ms;
  }

  function aboutSearch({ lines, matches, searched, is_whole: isWhole, hasGap, until_ms: untilMs }) {
    return [
      `${matches.toLocaleString("en")} of ${isWhole ? "" : "the last "}${counted(searched, "line")}`,
      matches > lines.length && `Only the last ${counted(lines.length, "line")} that match are shown`,
      !isWhole && matches < SHOWN_LINES_MAX && "The search has reached its limit; use docker logs for older lines",
      hasGap && `Press Enter to search the lines after ${moment(untilMs).clock} too`,
    ].filter(Boolean).join(". ");
  }

  // Says how much of the output is shown, or was searched.
  function outputNote(all, matching) {
    const count = `${searchWord() ? `${matching.length.toLocaleString("en")} of ` : ""}${tail && !tail.is_whole ? "the last " : ""}${counted(all.length, "line")}`;
    if (outputError) return outputError;
    if (found?.error) return `${count}. Cannot search older lines: ${found.error.message}`;
    if (found) return aboutSearch(found);
    if (needsSearch()) return `${count}. Searching older lines…`;
    if (tail) return all.length ? count : "No output yet.";
    if (page.live.has(id)) return "Reading…";
    return all.length ? `${count} from before its last failure` : "Output is shown while replay serve runs beside the engine.";
  }

  function searchAfter(delayMs) {
    found = null;
    clearTimeout(typingTimer);
    typingTimer = setTimeout(() => { typingTimer = null; search(); }, delayMs);
    drawOutput();
    output.scrollTop = output.scrollHeight;
  }

  const isAtEnd = () => output.scrollHeight - output.scrollTop - output.clientHeight < 8;
  const isSelecting = () => !getSelection().isCollapsed && output.contains(getSelection().anchorNode);

  function drawOutput() {
    const word = searchWord(), isLive = page.live.has(id);
    const beforeFailure = page.data.failures.find((failure) => failure.container_id === id)?.output ?? [];
    const all = tail?.lines ?? (isLive ? [] : beforeFailure.map((text) => ({ text })));
    const pattern = patternOf(word);
    const matching = found?.lines ?? all.filter((line) => pattern.test(line.text));
    const highlighted = (text) => (word ? text.split(pattern).map((part, index) => (index % 2 ? el("mark", {}, part) : part)) : text);
    const time = (ms) => el("time", { title: `${dayAndClock(ms)} ${zone(ms)}` }, el("span.day", {}, `${moment(ms).day} `), `${moment(ms).clock}.${String(Math.floor(ms % 1000)).padStart(3, "0")} `);
    const follows = isAtEnd();
    fillIfChanged(output, [matching, word], () => matching.map((line) => el(line.is_stderr ? "div.stderr" : "div", {}, line.time_ms && time(line.time_ms), el("span", {}, highlighted(line.text)))));
    if (follows) output.scrollTop = output.scrollHeight;
    const note = outputNote(all, matching);
    fillIfChanged($("output-note"), note, () => note);
    $("output-tools").hidden = output.hidden = !all.length && !isLive;
  }

  $("output-search").oninput = () => searchAfter(TYPING_PAUSE_MS);
  $("output-search").onkeydown = (event) => { if (event.key === "Enter") searchAfter(0); };
  $("output-times").oninput = (event) => output.classList.toggle("without-times", !event.target.checked);
  $("close").onclick = () => dialog.close();
  dialog.onmousedown = (event) => { if (event.target === dialog) dialog.close(); }; // on the backdrop
  dialog.onclose = () => {
    if (dialog.open) return;
    errors.delete(id);
    if (location.hash === `#/containers/${id}`) history.replaceState(null, "", "#/containers");
  };
  page.onChange(draw);

  return (containerId) => {
    if (!containerId) { dialog.close(); return; }
    if (dialog.open && id !== containerId) errors.delete(id);
    id = containerId; tail = found = null; outputError = ""; $("output-search").value = "";
    if (!dialog.open) dialog.showModal();
    draw();
  };
})();
