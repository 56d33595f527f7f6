// Reload the page if one of its modules fails to load, for example because the member is overloaded or the computer has
// changed networks. Without all modules, the page would stay blank. This script is not a module itself, so that it runs
// before them.

{
  /** Number of automatic reloads. */
  const MAX_RELOADS = 5;
  const reloadCount = history.state?.tried ?? 0;
  let isScheduled = false;

  /** Replace the text that stands in for the dashboard, unless that has started. @param {string} text */
  const showProgress = (text) => document.getElementById("loading")?.replaceChildren(text);

  const isServed = () => fetch(location.pathname).then(({ ok }) => ok, () => false);

  const scheduleReload = async () => {
    if (isScheduled) return;
    isScheduled = true;
    if (reloadCount === MAX_RELOADS) {
      document.body.textContent = "Part of this page failed to load. Check that the member is running, then reload the page.";
      return;
    }
    // A reload without a response would end on the browser's error page, which never tries again.
    do {
      showProgress(`Part of this page failed to load. It reloads as soon as ${document.documentElement.dataset["member"]} responds.`);
      await new Promise((resolve) => setTimeout(resolve, 1000));
    } while (!(await isServed()));
    history.replaceState({ ...history.state, tried: reloadCount + 1 }, "");
    location.reload();
  };

  // Error events of elements do not bubble, so capture them.
  addEventListener("error", ({ target }) => target instanceof HTMLScriptElement && scheduleReload(), true);
  // From `app.js`, for a module that is only loaded when it is needed.
  addEventListener("incomplete", scheduleReload);
}
