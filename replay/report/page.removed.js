// The section "Removed": what `docker undo` can restore.
(() => {
  const NAMES_MAX = 12;
  let answer = null;

  // An update removes only containers that have successors, and the networks that it creates again.
  const isUpdate = ({ Objects, Superseded }) => Superseded.length > 0 && Objects.every((object) => object.Type === "network" || Superseded.includes(object.ID));

  async function restore({ target: button, detail: clicks }, removal) {
    if (clicks > 1) return; // the second click of a double click hits the removal that has moved up
    button.disabled = true;
    $("undo-outcome").textContent = await page.request(`undo?id=${removal.ID}`, "POST").then(
      (answer) => [`Restored ${counted(answer.Objects.length, "object")}`, ...answer.Warnings, ...answer.Errors].join("; ") + ".",
      (error) => `Cannot undo it: ${error.message}`);
    scrollTo(0, 0);
    button.disabled = false;
    await refresh();
  }

  function who({ User, Program, IsConsole, ForwardedFor }) {
    if (IsConsole) return `${User} in the console, from ${ForwardedFor}`;
    return [User, Program && `with ${Program}`, ForwardedFor && `for a client at ${ForwardedFor}`].filter(Boolean).join(" ");
  }

  function entry(removal, objects) {
    const action = removal.Superseded.length ? el("span", {}, "Replaced since: ", el("code", {}, `docker undo --replace ${removal.ID.slice(0, 12)}`))
      : !answer.controls ? el("code", {}, `docker undo ${removal.ID.slice(0, 12)}`)
      : el("button", { type: "button", ariaLabel: `undo the removal of ${shortName(removal.Objects[0].Name)}`, onclick: (event) => restore(event, removal) },
        removal.Objects.length > 1 ? `Undo all ${removal.Objects.length}` : "Undo");
    const shown = objects.slice(0, NAMES_MAX), others = removal.Objects.length - shown.length;
    return [
      el("h3", {}, `${dayAndClock(Date.parse(removal.RemovedAt))}, by ${who(removal)}`),
      ...shown.map((object) => el("p.sized", {},
        el("span", {}, el("span.soft", {}, object.Type), ` ${shortName(object.Name)}`, object.NotKept && el("span.soft", {}, object.Restorable ? " (needs a pull)" : ` (not kept: ${object.NotKept})`)),
        el("span", {}, object.NotKept || object.Type === "network" ? "" : object.Size < 0 ? "not measured yet" : size(object.Size)))),
      others && el("p.soft", {}, `and ${others} more`),
      removal.Objects.some((object) => object.Restorable)
        && el("div.toolbar", {}, el("span.soft", {}, `Kept until ${dayAndClock(Date.parse(removal.KeptUntil))}`), action),
    ];
  }

  function draw() {
    const word = $("removed-search").value.trim().toLowerCase(), removals = answer?.items ?? [];
    const matching = (removal) => removal.Objects.filter((object) => `${object.Type} ${object.Name}\n${who(removal)}`.toLowerCase().includes(word));
    const shown = removals.filter((removal) => (word ? matching(removal).length : !isUpdate(removal)));
    const hidden = word ? 0 : removals.filter(isUpdate).flatMap((removal) => removal.Superseded).length;
    reconcile($("removals"), shown, (removal) => removal.ID, () => el("li.panel"),
      (item, removal) => fillIfChanged(item, [removal, word], () => entry(removal, matching(removal))));
    $("no-removals").textContent = !answer ? "The engine does not answer." : shown.length ? "" : word ? "No removal matches." : "There is nothing to undo.";
    $("superseded").textContent = hidden ? `Only the search shows the ${counted(hidden, "container")} that updates have replaced.` : "";
  }

  async function refresh() {
    answer = await page.request("undo").catch(() => null);
    draw();
  }

  $("removed-search").oninput = draw;
  page.addEngineSection({ id: "removed", title: "Removed", show: refresh, hide: () => fill($("undo-outcome")), refresh });
})();
