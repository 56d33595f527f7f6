// The frame of the dashboard: the navigation bar, and below it the page that the address specifies.

import { signal } from "@preact/signals";
import { render } from "preact";
import { useEffect } from "preact/hooks";

import { clock, getCachedResponse, lastResponseTime, outage } from "./queries.js";
import { isLoginRequired, serverInfo, user } from "./gateway.js";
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
  const { since = 0, retry = 0 } = outage.value ?? {};
  const secondsLeft = Math.max(0, Math.ceil((retry - Date.now()) / 1000));
  const others = (getCachedResponse("insight/diagnose")?.members ?? []).filter(({ name }) => name !== serverInfo.member);
  const links = others.flatMap(({ name, client_urls: urls = [] }) => {
    const url = urls.find((item) => /^https?:\/\//.test(item));
    return url ? [html`<a href="${url.replace(/\/$/, "")}/ui/${location.hash}">Open ${name}</a> `] : [];
  });
  const dataAgeText = lastResponseTime.value ? `This page shows data from ${formatTimeOfDay(lastResponseTime.value)}.` : `Since ${formatTimeOfDay(since)}.`;
  return html`<${Notice} severity="UNKNOWN" title="${serverInfo.member} is not responding" explanation="${dataAgeText} Retrying in ${secondsLeft} s.">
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

/** @param {{ page: PageInfo }} props */
function LazyPage({ page }) {
  useEffect(() => {
    page.load().then(
      ({ Page }) => {
        loadedPages.value = { ...loadedPages.peek(), [page.path]: Page };
        // Everything has loaded, so reset the counter of `reload_on_error.js`.
        if (history.state?.tried) history.replaceState(null, "");
      },
      async () => {
        // A browser may remember that a module failed, so only a reload helps. Until the member responds, this page
        // with its old data is more useful than none.
        while (!(await isServed())) await new Promise((resolve) => setTimeout(resolve, 1000));
        dispatchEvent(new Event("incomplete"));
      },
    );
  }, [page]);
  const Page = loadedPages.value[page.path];
  // The overview has its own heading: whether writes work.
  return Page && html`${page.path && html`<h1 class="unseen">${page.name}</h1>`}<${Page} />`;
}

function NotFoundNotice() {
  return html`<${Notice} severity="UNKNOWN" title="Page not found" explanation="This release may not have this page.">
    <p class="part"><a href="#/">Go to the overview</a></p>
  <//>`;
}

/** Whether the member serves the dashboard. */
async function isServed() {
  try {
    return (await fetch(location.pathname)).ok;
  } catch {
    return false;
  }
}

applyTheme();
installShortcuts();
render(html`<${App} />`, document.body);
