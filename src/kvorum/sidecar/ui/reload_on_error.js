// Reload the page if one of its modules fails to load, for example because the member is overloaded or the computer has
// changed networks. Without all modules, the page would stay blank. This script is not a module itself, so that it runs
// before them.

{
  /** Number of automatic reloads. */
  const MAX_RELOADS = 5;
  const reloadCount = history.state?.tried ?? 0;

  const scheduleReload = () => {
    if (reloadCount === MAX_RELOADS) {
      document.body.textContent = "Part of this page failed to load. Check that the member is running, then reload the page.";
      return;
    }
    history.replaceState({ tried: reloadCount + 1 }, "");
    setTimeout(() => location.reload(), 1000);
  };

  // Error events of elements do not bubble, so capture them.
  addEventListener("error", ({ target }) => target instanceof HTMLScriptElement && scheduleReload(), true);
  // From `app.js`, for a module that is only loaded when it is needed.
  addEventListener("incomplete", scheduleReload);
}
