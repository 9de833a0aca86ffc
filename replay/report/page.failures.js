// The section "Failures". On a wide screen, the style sheet also puts the newest ones beside the containers.
(() => {
  const BESIDE_CONTAINERS = 3;

  function entry(failure, exists) {
    return [
      el("header", {}, drawing("failed"), el("time", {}, dayAndClock(failure.time_ms)),
        exists && el("a", { href: `#/containers/${failure.container_id}` }, "Container"),
        failure.position && el("a.event", { href: `#@${failure.position}` }, "History")),
      el("p", {}, failure.text),
      failure.output.length && el("pre", { role: "group", ariaLabel: "Its last output" }, failure.output.map((line) => el("div", {}, line))),
    ];
  }

  function update() {
    const { failures, cards } = page.data, ids = new Set(cards.map((card) => card.id));
    reconcile($("failure-list"), [...failures.entries()], ([index]) => `${failures.length - index}`, () => el("li"), (item, [index, failure]) => {
      const exists = ids.has(failure.container_id);
      item.className = index < BESIDE_CONTAINERS ? "failed" : "failed older";
      fillIfChanged(item, [failure, exists], () => entry(failure, exists));
    });
    $("no-failures").textContent = failures.length ? "" : "Nothing went wrong.";
    Object.assign($("more"), { hidden: failures.length <= BESIDE_CONTAINERS, textContent: `Show all ${failures.length}` });
  }

  page.addSection({ id: "failures", title: "Failures", update, badge: () => page.data.failures.length });
})();
