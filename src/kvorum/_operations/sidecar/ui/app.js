// The frame of the dashboard: the navigation bar, and below it the page that the address specifies.

import { signal } from "@preact/signals";
import { render } from "preact";
import { useEffect, useState } from "preact/hooks";

import { clock, getCachedResponse, lastResponseTime, outage } from "./queries.js";
import { Unknown } from "./data_state.js";
import { useDiagnosis } from "./findings.js";
import { isLocalStore, isLoginRequired, serverInfo, user } from "./gateway.js";
import { helpDialog } from "./help.js";
import { commands, useMemberDirectories } from "./commands.js";
import { Command, Notice, SeverityIcon, html } from "./components.js";
import { installShortcuts } from "./keyboard.js";
import { LoginForm } from "./login.js";
import { applyTheme } from "./theme.js";
import { PAGES } from "./pages.js";
import { Palette, openPalette } from "./palette.js";
import { navigate, route } from "./route.js";
import { formatAge, formatTimeOfDay } from "./format.js";

/** @typedef {import("./pages.js").PageInfo} PageInfo */

/** The pages that have been loaded, by path. @type {import("@preact/signals").Signal<Record<string, import("preact").ComponentType>>} */
const loadedPages = signal({});

/** Milliseconds after which a page that is still loading says so. */
const SLOW_LOAD_MS = 2000;

const SEARCH_ICON = html`<svg class="icon" viewBox="0 0 14 14" width="14" height="14" aria-hidden="true"
  ><circle cx="6" cy="6" r="4.6" /><path d="m9.5 9.5 3.7 3.7"
/></svg>`;
const CHEVRON_ICON = html`<svg class="icon chevron" viewBox="0 0 14 14" width="12" height="12" aria-hidden="true"
  ><path d="m3 5 4 4 4-4"
/></svg>`;

function App() {
  useMemberDirectories();
  const page = PAGES.find(({ path }) => path === route.value.page);
  const title = [page?.name ?? "Page not found", serverInfo.cluster].join(" – ");
  useEffect(() => {
    document.title = title;
  }, [title]);
  const isStale = outage.value !== undefined;
  return html`
    <${NavigationBar} page=${page} />
    <main tabindex="-1" class=${isStale ? "old" : ""}>
      ${isLoginRequired.value
        ? html`<${LoginForm} />`
        : html`${isStale && html`<${OutageNotice} />`}${page ? html`<${LazyPage} key=${page.path} page=${page} />` : html`<${NotFoundNotice} />`}`}
    </main>
    <${Palette} />${helpDialog.value}
  `;
}

/** @param {{ page: PageInfo | undefined }} props */
function NavigationBar({ page }) {
  const hasAccess = !isLoginRequired.value;
  /** @param {Event} event */
  const handlePageChange = (event) => navigate(`#/${/** @type {HTMLSelectElement} */ (event.target).value}`);
  return html`<header class="bar">
    <a class="cluster" href="#/">${serverInfo.cluster}</a>
    ${hasAccess
      ? html`<nav aria-label="Pages">
            ${PAGES.map(
              ({ name, path }) =>
                html`<a href="#/${path}" aria-current=${path === page?.path ? "page" : undefined} data-text=${name}>${name}</a>`,
            )}
          </nav>
          <select class="pages" aria-label="Page" value=${page?.path} onChange=${handlePageChange}>
            ${PAGES.map(({ name, path }) => html`<option value=${path} selected=${path === page?.path}>${name}</option>`)}
          </select>
          ${CHEVRON_ICON}
          <button type="button" class="find" onClick=${() => openPalette()} aria-keyshortcuts="Control+K">
            ${SEARCH_ICON}<span>Find or run</span><kbd aria-hidden="true">Ctrl K</kbd>
          </button>
          <${Clock} />
          ${user.value && html`<button type="button" class="who" disabled=${user.value.isProxied} onClick=${() => openPalette("Log out")}>${user.value.name}</button>`}`
      : html`<nav></nav><span class="clock">${serverInfo.member}</span>`}
  </header>`;
}

/** The member's time, or how old the data on the page is. */
function Clock() {
  if (outage.value) {
    const ageSeconds = (clock.value - (lastResponseTime.value || outage.value.since)) / 1000;
    return html`<span class="clock marked warning"><${SeverityIcon} severity="WARNING" /> ${formatAge(ageSeconds)} old</span>`;
  }
  if (!lastResponseTime.value) return html`<span class="clock">connecting to ${serverInfo.member}</span>`;
  return html`<span class="clock">${formatTimeOfDay(clock.value)}<span class="zone"> UTC</span></span>`;
}

/** What to do if this member is not responding. The other members serve the same page. */
function OutageNotice() {
  const { since = 0, retry = 0, error } = outage.value ?? {};
  const secondsLeft = Math.max(0, Math.ceil((retry - Date.now()) / 1000));
  const others = (getCachedResponse("insight/diagnose")?.members ?? []).filter(({ name }) => name !== serverInfo.member);
  const links = others.flatMap(({ name, client_urls: urls = [] }) => {
    const url = urls.find((item) => /^https?:\/\//.test(item));
    return url ? [html`<a href="${url.replace(/\/$/, "")}/ui/${location.hash}">Open ${name}</a> `] : [];
  });
  const dataAgeText = lastResponseTime.value ? `This page shows data from ${formatTimeOfDay(lastResponseTime.value)}.` : `Since ${formatTimeOfDay(since)}.`;
  if (error?.isProxyGone) return html`<${ProxyGoneNotice} error=${error} dataAgeText=${dataAgeText} />`;
  if (error?.isStopped) return html`<${Notice} severity="UNKNOWN" title=${error.message} explanation="${error.detail} ${dataAgeText}" />`;
  return html`<${Notice} severity="UNKNOWN" title=${error?.message} explanation="${dataAgeText} Retrying in ${secondsLeft} s.">
    ${error?.detail && html`<${Unknown}>${error.detail}<//>`}
    <section class="part">
      <header><h2>What to do</h2></header>
      <ul class="steps">
        ${links.length > 0 && html`<li><span><b>Open another member.</b> It serves the same page.</span><span>${links}</span></li>`}
        <li>
          <span><b>Find out why.</b> This also works while ${serverInfo.member} is down.</span>
          <${Command} text=${commands.doctor()} on=${serverInfo.member} />
        </li>
      </ul>
    </section>
  <//>`;
}

/** @param {{ error: import("./gateway.js").NoResponseError, dataAgeText: string }} props */
function ProxyGoneNotice({ error, dataAgeText }) {
  return html`<${Notice} severity="UNKNOWN" title=${error.message} explanation="${error.detail} ${dataAgeText} The store's current state is unknown.">
    <section class="part">
      <header><h2>What to do</h2></header>
      <ul class="steps">
        <li>
          <span><b>Run kvorumctl ui again,</b> with the same login. It opens a new link.</span>
          <${Command} text=${commands.openDashboard()} />
        </li>
      </ul>
    </section>
  <//>`;
}

/** @param {{ page: PageInfo }} props */
function LazyPage({ page }) {
  const [isLate, setIsLate] = useState(false);
  useEffect(() => {
    page.load().then(
      ({ Page }) => {
        loadedPages.value = { ...loadedPages.peek(), [page.path]: Page };
        // Everything has loaded, so reset the counter of `reload_on_error.js`.
        if (history.state?.tried) history.replaceState({ ...history.state, tried: 0 }, "");
      },
      () => {
        setIsLate(true);
        // A browser may remember that a module failed, so only a reload helps.
        dispatchEvent(new Event("incomplete"));
      },
    );
    const timer = setTimeout(() => setIsLate(true), SLOW_LOAD_MS);
    return () => clearTimeout(timer);
  }, [page]);
  const Page = loadedPages.value[page.path];
  if (!Page) return isLate && html`<${LatePage} />`;
  // The overview has its own heading: whether writes work.
  return html`${page.path && html`<h1 class="unseen">${page.name}</h1>`}<${Page} />`;
}

function LatePage() {
  // Without a query, nothing would notice an outage.
  useDiagnosis();
  return html`<${Unknown}>This page has not loaded yet.<//>`;
}

function NotFoundNotice() {
  const hasNoUsers = isLocalStore && route.value.page === "users";
  const [title, explanation] = hasNoUsers
    ? ["A local store has no users", "The permissions of its directory decide who can access it."]
    : ["Page not found", "This release may not have this page."];
  return html`<${Notice} severity="UNKNOWN" title=${title} explanation=${explanation}>
    <p class="part"><a href="#/">Go to the overview</a></p>
  <//>`;
}

applyTheme();
installShortcuts();
document.getElementById("loading")?.remove();
render(html`<${App} />`, document.body);
