// The section "Containers now" of `replay serve` (container_monitor.py). Cards are updated in place, so that they stay open and focused.
(async () => {
  if (!location.protocol.startsWith("http")) return;
  const section = document.getElementById("present"), list = section.querySelector("div"), cards = new Map();

  function plot(figure, values, least, label) {
    const top = Math.max(least, ...values), step = 100 / Math.max(1, values.length - 1);
    figure.querySelector("polyline").setAttribute("points", values.map((value, at) => `${at * step},${19 - 18 * value / top}`).join(" "));
    figure.querySelector("b").textContent = values.length ? label(values.at(-1)) : "…";
  }

  async function output(id, card) {
    if (!card.querySelector("details").open) return;
    const answer = await fetch(`output?id=${id}`), pre = card.querySelector("pre");
    const text = answer.ok ? (await answer.json()).join("\n") || "No output yet." : "Its output cannot be read.";
    if (pre.textContent !== text) { pre.textContent = text; pre.scrollTop = pre.scrollHeight; }
  }

  function buttons(one, card) {
    const row = card.querySelector(".actions");
    if (row.dataset.actions !== one.actions.join()) {
      row.dataset.actions = one.actions.join();
      row.replaceChildren(...one.actions.map((value) => Object.assign(document.createElement("button"), { value, textContent: value })));
    }
    for (const button of row.children) {
      button.ariaLabel = `${button.value} ${one.name}`;
      button.disabled = card.ariaBusy === "true";
      // The second click of a double click would hit the button that has taken this one's place.
      button.onclick = (event) => event.detail > 1 || change(one, card, button.value);
    }
  }

  async function change(one, card, action) {
    if (action === "remove" && !confirm(`Remove ${one.name}, with its files and its output? Its volumes stay.`)) return;
    const say = (textContent, className) => Object.assign(card.querySelector("p"), { textContent, className });
    const busy = (is) => { card.ariaBusy = is; for (const button of card.querySelectorAll("button")) button.disabled = is; };
    say(`Waiting for the engine to ${action} it…`, "soft");
    busy(true);
    try {
      const answer = await fetch(`${action}?id=${one.id}`, { method: "POST" });
      if (!answer.ok) throw new Error(await answer.text());
      show(await answer.json());
      say("", "");
    } catch (error) { say(`Cannot ${action} it: ${error.message}`, "failed"); }
    busy(false);
  }

  function show(running) {
    section.hidden = false;
    section.querySelector("p").textContent = running === null ? "The engine does not answer." : running.length ? "" : "No container is running.";
    for (const [id, card] of cards) if (!running?.some((one) => one.id === id)) { card.remove(); cards.delete(id); }
    for (const one of running ?? []) {
      if (!cards.has(one.id)) cards.set(one.id, list.appendChild(section.querySelector("template").content.firstElementChild.cloneNode(true)));
      const card = cards.get(one.id), [cpu, memory] = card.querySelectorAll(".use");
      card.querySelector("details").ontoggle = () => output(one.id, card);
      card.className = /unhealthy|Restarting/.test(one.status) ? "ill" : one.state;
      buttons(one, card);
      card.querySelector("strong").textContent = one.name;
      card.querySelector(".status").textContent = `${one.status}, ${one.image}`;
      plot(cpu, one.cpu, 10, (percent) => `${percent.toFixed(1)} %`);
      plot(memory, one.memory, 2 ** 20, (bytes) => `${(bytes / 2 ** 20).toFixed(1)} MiB`);
      output(one.id, card);
    }
  }

  for (;;) {
    try {
      const answer = await fetch("present");
      if (answer.status === 204) return;
      if (answer.status === 403) return location.reload();  // a new server, with a new password
      show(await answer.json());
    } catch { if (!section.hidden) show(null); }
    await new Promise((done) => setTimeout(done, 2500));
  }
})();
