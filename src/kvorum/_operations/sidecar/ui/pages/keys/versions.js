// The list of a key's versions, and the value of the one that the address specifies.

import { useEffect, useMemo, useRef } from "preact/hooks";

import { useQuery } from "../../queries.js";
import { commands } from "../../commands.js";
import { ChoiceLinks, Command, Time, html } from "../../components.js";
import { DataState, Unknown } from "../../data_state.js";
import { buildUrlWithParams, route } from "../../route.js";
import { Table } from "../../table.js";
import { encodeKey, formatCount, toNumber } from "../../format.js";
import { DiffView, NumberedLines, diffLines } from "./diff.js";
import { OLD_VERSIONS_POLL_SECONDS, useAnnotatedVersions, useValue, useVersion } from "./history.js";

/** @typedef {import("./history.js").Version} Version */
/** @typedef {import("./history.js").Lookup} Lookup */

/** Number of versions on the first page of the list, and on each further one. */
export const NEWEST_VERSION_COUNT = 20;
const OLDER_VERSION_COUNT = 100;

/** @param {{ name: string, newest: Version[], hasMore?: boolean }} props `hasMore`: whether there are versions before those */
export function Versions({ name, newest, hasMore }) {
  const { v, vs, upto } = route.value.params;
  const request = { key: encodeKey(name), revision: upto, limit: String(OLDER_VERSION_COUNT + 1) };
  const olderPage = useQuery("insight/versions", upto ? request : undefined, OLD_VERSIONS_POLL_SECONDS);
  const older = useAnnotatedVersions(olderPage.response, name);
  const history = { name, newest, older };
  const lookup = useVersion(history, v ?? newest[0]?.id);
  const other = useVersion(history, vs);
  const chosen = lookup.version;
  return html`<div class="versions">
    <section class="part">
      <header><h2>Versions</h2></header>
      ${upto && html`<p class="after"><a href=${buildUrlWithParams({ upto: undefined })}>Newest versions</a></p>`}
      ${upto
        ? html`<${DataState} state=${olderPage}>
            <${VersionList} versions=${olderPage.response && older} count=${OLDER_VERSION_COUNT} hasMore=${olderPage.response?.more} chosen=${chosen} />
          <//>`
        : html`<${VersionList} versions=${newest} count=${NEWEST_VERSION_COUNT} hasMore=${hasMore} chosen=${chosen} />`}
    </section>
    <${VersionView} name=${name} chosen=${lookup} other=${vs ? other : undefined} />
  </div>`;
}

/** Who wrote a version. @param {Version} version */
function formatVersionWriter({ writer, deleted }) {
  return `${writer?.user || writer?.address || "–"}${deleted ? " deleted it" : ""}`;
}

/** @type {import("../../table.js").Column<Version>[]} */
const COLUMNS = [
  { header: "No.", width: 32, isNumeric: true, cell: ({ deleted, kv }) => (deleted ? "–" : kv?.version) },
  { header: "Written", width: 108, cell: ({ writer }) => writer?.time && html`<${Time} at=${toNumber(writer.time)} />` },
  { header: "By", width: 58, cell: formatVersionWriter },
  { header: "Lines", width: 62, isNumeric: true, cell: ({ lines }) => lines },
];

/** The first `count` versions, and the way to the others. @param {{ versions?: Version[], count: number, hasMore?: boolean, chosen?: Version }} props */
function VersionList({ versions, count, hasMore, chosen }) {
  const { vs } = route.value.params;
  const rows = versions?.slice(0, count);
  const last = rows?.at(-1)?.kv;
  const nextRevision = versions?.[count]?.kv?.mod_revision ?? (hasMore ? toNumber(last?.mod_revision) - 1 : undefined);
  const oldest = toNumber(last?.version);
  return html`<${Table}
      label="Versions"
      columns=${COLUMNS}
      rows=${rows}
      id=${(/** @type {Version} */ { id }) => id}
      to=${(/** @type {Version} */ { id, previousId }) => buildUrlWithParams({ v: id, vs: vs && previousId })}
      isSelected=${(/** @type {Version} */ { id }) => id === chosen?.id}
      isSelectable
    />
    ${nextRevision && html`<p class="after"><a href=${buildUrlWithParams({ upto: nextRevision })}>Older versions</a></p>`}
    ${!nextRevision && oldest > 1 && html`<p class="after quiet">${oldest === 2 ? "Version 1 has" : `Versions 1 to ${formatCount(oldest - 1)} have`} been compacted.</p>`}`;
}

/** @param {{ name: string, chosen: Lookup, other?: Lookup }} props `other` is the version to compare with */
function VersionView({ name, chosen, other }) {
  const { version } = chosen;
  const section = useRef(/** @type {HTMLElement | null} */ (null));
  const { v } = route.value.params;
  // On a narrow screen, the list may have pushed the value out of view.
  useEffect(() => {
    if (v) section.current?.firstElementChild?.scrollIntoView({ block: "nearest" });
  }, [v]);
  const title = !version ? "Version" : version.deleted ? "Deleted" : `Version ${version.kv?.version}`;
  const against = version && other?.version && (other.version.deleted ? " compared to no value" : ` compared to ${other.version.kv?.version}`);
  const differenceUrl = buildUrlWithParams({ v: version?.id, vs: other?.version?.id ?? version?.previousId });
  const choices = [
    { name: "value", text: "Value", to: buildUrlWithParams({ vs: undefined }) },
    ...(version?.previousId || against ? [{ name: "difference", text: "Difference", to: differenceUrl }] : []),
  ];
  return html`<section class="part value" ref=${section}>
    <header>
      <h2>${title}${against}</h2>
      ${version && html`<div class="more"><${ChoiceLinks} label="Show" chosen=${against ? "difference" : "value"} choices=${choices} /></div>`}
    </header>
    <${LookupState} lookup=${chosen} />
    ${other && !other.version && html`<${LookupState} lookup=${other} />`}
    ${version && (!other || other.version || other.notice) && html`<${VersionContent} name=${name} version=${version} other=${other?.version} />`}
    ${version && html`<${GetCommand} name=${name} chosen=${version} />`}
    ${version && !v && html`<p class="after quiet">This page's address always shows the newest version. <a href=${buildUrlWithParams({ v: version.id })}>Link to this version</a></p>`}
  </section>`;
}

/** @param {{ lookup: Lookup }} props */
function LookupState({ lookup: { version, notice, state } }) {
  if (notice) return html`<${Unknown}>${notice}<//>`;
  return !version && html`<${DataState} state=${state}><p class="refused">Loading.</p><//>`;
}

/** @param {{ name: string, version: Version, other?: Version }} props */
function VersionContent({ name, version, other }) {
  const state = useValue(name, version);
  const oldState = useValue(name, other);
  const [value, old] = [state.response, oldState.response];
  const lines = useMemo(() => value && old && diffLines(old.lines, value.lines), [value, old]);
  if (!value || (other && !old)) return html`<${DataState} state=${value ? oldState : state}><p class="refused">Loading the value.</p><//>`;
  if (lines) {
    const isOnlyReformatted = value.text !== old?.text && !lines.some(({ sign }) => sign);
    return isOnlyReformatted ? html`<p class="quiet">The values differ only in white space.</p>` : html`<${DiffView} lines=${lines} />`;
  }
  if (!value.lines.length) return html`<p class="quiet">${version.deleted ? "This revision deleted the key." : "The value is empty."}</p>`;
  return html`<${NumberedLines} lines=${value.lines} />`;
}

/** @param {{ name: string, chosen: Version }} props */
function GetCommand({ name, chosen }) {
  return html`<${Command} text=${commands.getKey(name, chosen.deleted ? undefined : chosen.kv?.mod_revision)} />`;
}
