// The section "Removed": what `docker undo` can restore. The list comes from the engine, so a report does not have it.
(() => {
  const NAMES_MAX = 12;
  const section = { id: "removed", title: "Removed", show: refresh };

  async function restore(button, removal) {
    button.disabled = true;
    $("undo-outcome").textContent = await page.request(`undo?id=${removal.ID}`, "POST").then(
      (answer) => [`Restored ${counted(answer.Objects.length, "object")}`, ...answer.Warnings, ...answer.Errors].join("; ") + ".",
      (error) => `Cannot undo it: ${error.message}`);
    button.disabled = false;
    await refresh();
  }

  function entry(removal, controls) {
    const who = removal.Program ? `${removal.User} with ${removal.Program}` : removal.User;
    const objects = removal.Objects, isRestorable = objects.some((object) => object.Restorable);
    const name = (object) => object.Name.replace(/^([0-9a-f]{12})[0-9a-f]{52}$/, "$1");
    return [
      el("h3", {}, `${dayAndClock(Date.parse(removal.RemovedAt))}, by ${who}`),
      ...objects.slice(0, NAMES_MAX).map((object) => el("p", {}, `${object.Type} ${name(object)}`,
        !object.Restorable && el("span.soft", {}, ` (not kept: ${object.NotKept})`))),
      objects.length > NAMES_MAX && el("p", {}, `and ${objects.length - NAMES_MAX} more`),
      isRestorable && el("p.soft", {}, `Kept until ${dayAndClock(Date.parse(removal.KeptUntil))}.`),
      isRestorable && (controls
        ? el("button", { type: "button", ariaLabel: `undo the removal of ${name(objects[0])}`, onclick() { restore(this, removal); } }, "Undo")
        : el("code", {}, `docker undo ${removal.ID.slice(0, 12)}`)),
    ];
  }

  async function refresh() {
    const answer = await page.request("undo").catch(() => null), removals = answer?.removals ?? [];
    reconcile($("removals"), removals, (removal) => removal.ID, () => el("li.panel"),
      (item, removal) => fillIfChanged(item, removal, () => entry(removal, answer.controls)));
    $("no-removals").textContent = !answer ? "The engine does not answer." : removals.length ? "" : "Nothing that was removed is kept.";
  }

  if (!location.protocol.startsWith("http")) return;
  page.addSection(section);
  page.onChange(() => $("removed").classList.contains("current") && refresh());
})();
