// The section "Upgrades": what `docker rollback --list` shows, for one project at a time, and its rollbacks.
// Its times are in UTC, as those in the engine's stored messages and in the names of snapshots are.
(() => {
  const TONES = { kept: "running", failed: "failed" };
  const ENDED = ["kept", "failed", "taken back"];
  const notices = new Map(), busy = new Set(); // by project; it is busy while this page asks for its rollback
  // `projects` and `answer` are the engine's lists of all projects, and of the upgrades of the chosen one.
  let chosen = "", isShown = false, projects, answer = null;

  const data = (snapshot) => `${snapshot.Volume.startsWith("/") ? "folder" : "volume"} ${snapshot.Volume}`;
  const takenAt = (snapshot) => utcDayAndClock(Date.parse(snapshot.TakenAt));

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

  // A notice is shown with its project, until the user leaves that. One that arrives later waits for their return.
  function setNotice(name, ...children) {
    notices.set(name, children);
    if (name !== chosen) return;
    drawNotice();
    if (children.length) scrollTo(0, 0);
  }

  function drawNotice() {
    const children = notices.get(chosen) ?? [];
    fill($("rollback-outcome"), ...children);
    $("rollback-outcome").className = children.length ? "panel" : "";
  }

  async function rollBack(name, number, withData) {
    const path = `rollback?${new URLSearchParams({ id: name, to: number, "with-data": withData })}`;
    busy.add(name);
    setNotice(name);
    draw();
    try {
      const plan = await page.request(`${path}&dry-run=1`, "POST");
      if (name !== chosen || !await confirmPlan(name, plan)) return;
      setNotice(name, `Rolling ${name} back, and checking the old version…`);
      const result = await page.request(`${path}&revision=${plan.Revision}`, "POST");
      const [first, ...others] = [...result.Outcome.Lines, ...result.Outcome.Details];
      setNotice(name, el([0, 3].includes(result.Outcome.ExitCode) ? "h3" : "h3.error", {}, first), others.map((line) => el("p", {}, line)));
    } catch (error) {
      // After these statuses nothing has changed. The engine's own report of a failure has 500.
      const isKnown = [400, 403, 404, 409, 500].includes(error.status);
      setNotice(name, el("p.error", {}, `${name}: ${error.message}`), !isKnown && "If the rollback has begun, it continues.");
    } finally {
      busy.delete(name);
      draw();
    }
    await refresh();
  }

  // Joins the engine's upgrades with the log's rollbacks (rollbacks.py), newest first. Only the log has an upgrade that
  // has failed and was rolled back.
  function upgradesOf(name, listed) {
    const rollbacks = page.data.rollbacks.filter((rollback) => rollback.project === name), upgrades = new Map();
    for (const { number, began_ms: beganMs, changes, cause } of rollbacks) {
      if (cause && number) upgrades.set(number, { Number: number, BeganAt: beganMs, Status: "failed", Changes: changes });
    }
    for (const upgrade of listed) upgrades.set(upgrade.Number, { ...upgrade, isListed: true });
    return [...upgrades.values()].sort((a, b) => b.Number - a.Number)
      .map((upgrade) => ({ ...upgrade, rollbacks: rollbacks.filter((rollback) => rollback.number === upgrade.Number) }));
  }

  function statusOf({ Status, rollbacks }) {
    const last = rollbacks.at(-1);
    if (last?.status === "running") return ["waiting", "rolling back"];
    if (last?.status === "done" && last.cause) return ["failed", "failed and rolled back"];
    return [TONES[Status] ?? "waiting", Status];
  }

  function aboutRollback({ status, by, with_data: withData, ended_ms: endedMs, error }) {
    const progress = status === "running" ? "In progress" : `${status === "done" ? "Finished" : "Failed"} on ${utcDayAndClock(endedMs)}`;
    const aboutData = { running: withData ? "The data is being restored too" : "No data is restored", done: withData ? "The data was restored too" : "No data was restored" };
    return `${[progress, error, aboutData[status], by && `Requested by ${by}`].filter(Boolean).join(". ")}.`;
  }

  function entry(name, upgrade, canRollBack) {
    const { Number: number, Target, Changes, Snapshots, isListed, rollbacks } = upgrade, [tone, status] = statusOf(upgrade);
    const fact = (title, lines) => (lines.length ? [el("dt", {}, title), el("dd", {}, lines.map((line) => el("p", {}, line)))] : []);
    const button = (text, withData) => el("button", { type: "button", ariaLabel: `${text} to before upgrade ${number}`, onclick: () => rollBack(name, number, withData) }, text);
    return [
      el(`header.${tone}`, {}, el("h3", {}, `Upgrade ${number}`), el("span.status", {}, el("b", {}, status)),
        Target && el("span.badge", {}, "rollback target"), el("time", {}, utcDayAndClock(new Date(upgrade.BeganAt).getTime()))),
      el("dl", {}, fact("Changes", Object.entries(Changes).map(([service, change]) => `${service}: ${change}`)),
        isListed && fact("Data", Snapshots.length ? Snapshots.map((each) => `${data(each)}, as of ${takenAt(each)}`) : ["no snapshot"]),
        fact("Cause", rollbacks.map((rollback) => rollback.cause).filter(Boolean)), fact("Rollback", rollbacks.map(aboutRollback))),
      canRollBack && isListed && ENDED.includes(upgrade.Status)
        && el("div.toolbar", {}, button("Roll back", false), Snapshots.length && button("Roll back with data", true)),
    ];
  }

  function projectNames() {
    const unlisted = page.data.rollbacks.filter((rollback) => rollback.cause).map((rollback) => rollback.project);
    return [...new Set([...projects?.items ?? [], ...unlisted])].sort();
  }

  function draw() {
    const name = chosen, names = projectNames(), upgrades = answer ? upgradesOf(name, answer.items ?? []) : [];
    const isRollingBack = (project) => page.data.rollbacks.some((rollback) => rollback.project === project && rollback.status === "running");
    const canRollBack = answer?.controls && !isRollingBack(name);
    fillIfChanged($("projects"), [names, name, names.map(isRollingBack)], () => names.map((project) =>
      el("a", { href: `#/upgrades/${project}`, ariaCurrent: project === name ? "true" : null }, project, isRollingBack(project) && el("small", {}, " rolling back"))));
    reconcile($("upgrade-list"), upgrades, (upgrade) => `${name}/${upgrade.Number}`, () => el("li.panel"),
      (item, upgrade) => fillIfChanged(item, [upgrade, canRollBack], () => entry(name, upgrade, canRollBack)));
    for (const button of $("upgrade-list").querySelectorAll("button")) button.disabled = busy.has(name);
    const error = answer?.status === 404 && upgrades.length ? "" : answer?.message ?? "";
    $("no-upgrades").textContent = projects === null ? "The engine does not answer." : projects && !name ? "No project has an upgrade to show." : error;
  }

  async function refresh() {
    projects = await page.request("upgrades").catch(() => null);
    if (!isShown) return;
    if (!chosen) choose(projectNames()[0] ?? ""); // a new project must not take the place of the one that is shown
    const name = chosen, upgrades = projects && name && await page.request(`upgrades?id=${encodeURIComponent(name)}`).catch((error) => error);
    if (name !== chosen) return;
    answer = upgrades || null;
    draw();
  }

  function choose(name) {
    if (name === chosen) return;
    if (!busy.has(chosen)) notices.delete(chosen);
    $("plan").close();
    chosen = name;
    answer = null;
    drawNotice();
    draw();
  }

  page.addEngineSection({
    id: "upgrades",
    title: "Upgrades",
    zone: "UTC",
    show(name) { isShown = true; choose(name || chosen); refresh(); },
    hide() { isShown = false; choose(""); },
    refresh,
  });
})();
