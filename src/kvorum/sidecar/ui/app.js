// The frame of the dashboard: the navigation bar, and below it the page that the address specifies.

import { signal } from "@preact/signals";
import { render } from "preact";
import { useEffect } from "preact/hooks";

import { clock, known, lastAnswer, silence } from "./asking.js";
import { here, user, wantsLogin } from "./gateway.js";
import { help } from "./help.js";
import { Command, Mark, Notice, html } from "./kit.js";
import { listen } from "./keyboard.js";
import { Login } from "./login.js";
import { applyTheme } from "./look.js";
import { PAGES } from "./pages.js";
import { Palette, openPalette } from "./palette.js";
import { go, route } from "./route.js";
import { age, second } from "./words.js";

/** @typedef {import("./pages.js").PageInfo} PageInfo */

/** The pages that have been loaded, by path. @type {import("@preact/signals").Signal<Record<string, import("preact").ComponentType>>} */
const loaded = signal({});

const SEARCH = html`<svg class="icon" viewBox="0 0 14 14" width="14" height="14" aria-hidden="true"
  ><circle cx="6" cy="6" r="4.6" /><path d="m9.5 9.5 3.7 3.7"
/></svg>`;
const CHEVRON = html`<svg class="icon chevron" viewBox="0 0 14 14" width="12" height="12" aria-hidden="true"
  ><path d="m3 5 4 4 4-4"
/></svg>`;

function Shell() {
  const page = PAGES.find(({ path }) => path === route.value.page);
  const title = [page?.name ?? "Page not found", here.cluster].join(" – ");
  useEffect(() => {
    document.title = title;
  }, [title]);
  const isOld = silence.value !== undefined;
  return html`
    <${Bar} page=${page} />
    <main tabindex="-1" class=${isOld ? "old" : ""}>
      ${wantsLogin.value
        ? html`<${Login} />`
        : html`${isOld && html`<${Unanswered} />`}${page ? html`<${Loaded} key=${page.path} page=${page} />` : html`<${Nowhere} />`}`}
    </main>
    <${Palette} />${help.value}
  `;
}

/** @param {{ page: PageInfo | undefined }} props */
function Bar({ page }) {
  const isOpen = !wantsLogin.value;
  /** @param {Event} event */
  const choose = (event) => go(`#/${/** @type {HTMLSelectElement} */ (event.target).value}`);
  return html`<header class="bar">
    <a class="cluster" href="#/">${here.cluster}</a>
    ${isOpen
      ? html`<nav aria-label="Pages">
            ${PAGES.map(
              ({ name, path }) =>
                html`<a href="#/${path}" aria-current=${path === page?.path ? "page" : undefined} data-text=${name}>${name}</a>`,
            )}
          </nav>
          <select class="pages" aria-label="Page" value=${page?.path} onChange=${choose}>
            ${PAGES.map(({ name, path }) => html`<option value=${path} selected=${path === page?.path}>${name}</option>`)}
          </select>
          ${CHEVRON}
          <button type="button" class="find" onClick=${() => openPalette()} aria-keyshortcuts="Control+K">
            ${SEARCH}<span>Find or run</span><kbd aria-hidden="true">Ctrl K</kbd>
          </button>
          <${Clock} />
          ${user.value && html`<button type="button" class="who" onClick=${() => openPalette("Log out")}>${user.value.name}</button>`}`
      : html`<nav></nav><span class="clock">${here.member}</span>`}
  </header>`;
}

/** The member's time, or how old the data on the page is. */
function Clock() {
  if (silence.value) {
    const old = (clock.value - (lastAnswer.value || silence.value.since)) / 1000;
    return html`<span class="clock marked warning"><${Mark} is="WARNING" /> ${age(old)} old</span>`;
  }
  if (!lastAnswer.value) return html`<span class="clock">connecting to ${here.member}</span>`;
  return html`<span class="clock">${second(clock.value)}<span class="zone"> UTC</span></span>`;
}

/** What to do if this member is not responding. The other members serve the same page. */
function Unanswered() {
  const { since = 0, retry = 0 } = silence.value ?? {};
  const left = Math.max(0, Math.ceil((retry - Date.now()) / 1000));
  const others = (known("insight/diagnose")?.members ?? []).filter(({ name }) => name !== here.member);
  const links = others.flatMap(({ name, client_urls: urls = [] }) => {
    const url = urls.find((each) => /^https?:\/\//.test(each));
    return url ? [html`<a href="${url.replace(/\/$/, "")}/ui/${location.hash}">Open ${name}</a> `] : [];
  });
  const seen = lastAnswer.value ? `This page shows data from ${second(lastAnswer.value)}.` : `Since ${second(since)}.`;
  return html`<${Notice} is="UNKNOWN" title="${here.member} is not responding" why="${seen} Retrying in ${left} s.">
    <section class="part">
      <header><h2>What to do</h2></header>
      <ul class="steps">
        ${links.length > 0 && html`<li><span><b>Open another member.</b> It serves the same page.</span><span>${links}</span></li>`}
        <li>
          <span><b>Find out why.</b> This also works while ${here.member} is down.</span>
          <${Command} text="kvorumctl doctor" on=${here.member} />
        </li>
      </ul>
    </section>
  <//>`;
}

/** @param {{ page: PageInfo }} props */
function Loaded({ page }) {
  useEffect(() => {
    page.load().then(
      ({ Page }) => {
        loaded.value = { ...loaded.peek(), [page.path]: Page };
        // Everything has loaded, so reset the counter of `again.js`.
        if (history.state?.tried) history.replaceState(null, "");
      },
      async () => {
        // A browser may remember that a module failed, so only a reload helps. Until the member responds, this page
        // with its old data is more useful than none.
        while (!(await isServed())) await new Promise((done) => setTimeout(done, 1000));
        dispatchEvent(new Event("incomplete"));
      },
    );
  }, [page]);
  const Page = loaded.value[page.path];
  // The overview has its own heading: whether writes work.
  return Page && html`${page.path && html`<h1 class="unseen">${page.name}</h1>`}<${Page} />`;
}

function Nowhere() {
  return html`<${Notice} is="UNKNOWN" title="Page not found" why="This release may not have this page.">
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
listen();
render(html`<${Shell} />`, document.body);
