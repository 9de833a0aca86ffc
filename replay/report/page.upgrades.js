// The section "Upgrades": what `docker rollback --list` shows, for one project at a time, and the rollback.
(() => {
  const TONES = { kept: "running", failed: "failed" };
  let chosen = "", isBusy = false;

  const data = (snapshot) => `${snapshot.Volume.startsWith("/") ? "folder" : "volume"} ${snapshot.Volume}`;
  const takenAt = (snapshot) => dayAndClock(Date.parse(snapshot.TakenAt));

  const steps = (answer) => [
    el("ul", {}, answer.Actions.map((action) => el("li", {}, action)),
      answer.Restored.map((each) => el("li", {}, el("b", {}, `replace all data in ${data(each)}`), ` with its state of ${takenAt(each)}`))),
    ...answer.Warnings.map((warning) => el("p.warning", {}, `Warning: ${warning}`)),
  ];

  // Shows what a rollback would do, and resolves to whether the user agrees.
  function confirmPlan(name, plan) {
    const dialog = $("plan"), hasData = plan.Restored.length > 0;
    fill(dialog, el("h2", { id: "plan-title" }, `Roll ${name} back to before upgrade ${plan.Number}?`), steps(plan),
      el("p", {}, !hasData ? "Volumes and folders keep their present data." : "The replaced data is kept in a snapshot for seven days."),
      el("form.toolbar", { method: "dialog" }, el("button", { value: "no", autofocus: true }, "Cancel"),
        el("button.error", { value: "yes", onclick: (event) => event.detail < 2 }, hasData ? "Roll back and replace the data" : "Roll back")));
    dialog.returnValue = "";
    dialog.showModal();
    return new Promise((resolve) => { dialog.onclose = () => resolve(dialog.returnValue === "yes"); });
  }

  function setOutcome(busy, ...children) {
    isBusy = busy;
    for (const button of $("upgrade-list").querySelectorAll("button")) button.disabled = busy;
    fill($("rollback-outcome"), ...children);
    $("rollback-outcome").className = children.length ? "panel" : "";
    if (children.length) scrollTo(0, 0);
  }

  async function rollBack(name, number, withData) {
    const path = `rollback?${new URLSearchParams({ id: name, to: number, "with-data": withData })}`;
    try {
      setOutcome(true);
      const plan = await page.request(`${path}&dry-run=1`, "POST");
      if (!await confirmPlan(name, plan)) { setOutcome(false); return; }
      setOutcome(true, `Rolling ${name} back, and checking the old version…`);
      const result = await page.request(`${path}&revision=${plan.Revision}`, "POST");
      const [first, ...others] = [...result.Outcome.Lines, ...result.Outcome.Details];
      setOutcome(false, el([0, 3].includes(result.Outcome.ExitCode) ? "h3" : "h3.error", {}, first), others.map((line) => el("p", {}, line)));
    } catch (error) {
      // After these statuses nothing has changed. The engine's own report of a failure has 500.
      const isKnown = [400, 403, 404, 409, 500].includes(error.status);
      setOutcome(false, el("p.error", {}, `${name}: ${error.message}`), !isKnown && "If the rollback has begun, it continues.");
    }
    await refresh();
  }

  function entry(name, upgrade, controls) {
    const { Number: number, Status, Target, Changes, Snapshots } = upgrade;
    const isOpen = !["kept", "failed", "taken back"].includes(Status);
    const fact = (title, lines) => (lines.length ? [el("dt", {}, title), el("dd", {}, lines.map((line) => el("p", {}, line)))] : []);
    const button = (text, withData) => el("button", { type: "button", disabled: isBusy, ariaLabel: `${text} to before upgrade ${number}`, onclick: () => rollBack(name, number, withData) }, text);
    return [
      el(`header.${TONES[Status] ?? "waiting"}`, {}, el("h3", {}, `Upgrade ${number}`), el("span.status", {}, el("b", {}, Status)),
        Target && el("span.badge", {}, "rollback target"), el("time", {}, dayAndClock(Date.parse(upgrade.BeganAt)))),
      el("dl", {}, fact("Changes", Object.entries(Changes).map(([service, change]) => `${service}: ${change}`)),
        fact("Data", Snapshots.length ? Snapshots.map((each) => `${data(each)}, as of ${takenAt(each)}`) : ["no snapshot"])),
      controls && !isOpen && el("div.toolbar", {}, button("Roll back", false), Snapshots.length && button("Roll back with data", true)),
    ];
  }

  async function refresh() {
    const names = await page.request("upgrades").catch(() => null);
    const name = (chosen ||= names?.items[0]); // a new project must not take the place of the one that is shown
    const answer = names && name && await page.request(`upgrades?id=${encodeURIComponent(name)}`).catch((error) => error);
    if (name !== chosen) return;
    fillIfChanged($("projects"), [names, name], () => (names?.items ?? []).map((each) =>
      el("a", { href: `#/upgrades/${each}`, ariaCurrent: each === name ? "true" : null }, each)));
    reconcile($("upgrade-list"), answer?.items?.toReversed() ?? [], (each) => `${name}/${each.Number}`, () => el("li.panel"),
      (item, each) => fillIfChanged(item, each, () => entry(name, each, answer.controls)));
    $("no-upgrades").textContent = !names ? "The engine does not answer." : !name ? "No project has an upgrade to take back." : answer.message ?? "";
  }

  page.addEngineSection({ id: "upgrades", title: "Upgrades", show(name) { chosen = name; refresh(); }, refresh });
})();
