// Tables with aligned numbers, and marks in cells that have a finding. Cells never cut off their text: a column grows or
// its text wraps, and as a last resort, the table scrolls.

import { Fragment } from "preact";

import { SeverityText, Wrappable, html } from "./components.js";

/** @typedef {import("./components.js").Severity} Severity */
/** @typedef {import("./components.js").Children} Children */

/**
 * @template T
 * @typedef {object} Column
 * @property {Children} header
 * @property {(row: T) => Children} cell undefined if the value is unknown
 * @property {number} [width] relative to the other columns, as long as all contents fit. By default, the contents decide
 * @property {boolean} [isNumeric] whether to align it to the right
 * @property {boolean} [isWideOnly] whether to hide it on narrow screens, unless one of its cells is marked
 * @property {(row: T) => Severity | undefined} [mark]
 * @property {(row: T, severity: Severity | undefined) => Children} [before] a small picture
 * @property {number} [textWidthPx] width of the text after the picture in pixels, so that all pictures are aligned
 */

/**
 * @template T
 * @typedef {object} TableProps
 * @property {string} label
 * @property {Column<T>[]} columns the first one names the row
 * @property {T[]} [rows] undefined while loading
 * @property {(row: T) => string} id
 * @property {number} [placeholderRows] number of empty rows while loading
 * @property {(row: T) => string | undefined} [to] the address that a row links to
 * @property {(row: T) => boolean} [isSelected]
 * @property {(row: T) => boolean} [isStale]
 * @property {(row: T) => Children} [mergedCell] what to show instead of all cells after the second
 * @property {Children} [empty] what to show if there are no rows
 * @property {boolean} [isSelectable] whether rows can be selected, which extends them on both sides
 */

/** @param {number} part between 0 and 1 */
function toCssPercent(part) {
  return `${(100 * part).toFixed(2)}%`;
}

/** @template T @param {TableProps<T>} props */
export function Table(props) {
  const { label, columns, rows, placeholderRows = 3, empty = "None.", isSelectable } = props;
  const hasMark = columns.map(({ mark }) => mark && rows?.some((row) => (mark(row) ?? "SOUND") !== "SOUND"));
  const totalWidth = columns.reduce((sum, { width = 0 }) => sum + width, 0);
  const columnClasses = columns.map(({ isNumeric, isWideOnly }, index) =>
    [isNumeric && "figure", isWideOnly && !hasMark[index] && "wide"].filter(Boolean).join(" "),
  );
  return html`<div class="table ${isSelectable ? "picked" : ""}"><table aria-label=${label}>
    <thead>
      <tr>
        ${columns.map(
          ({ header, width }, index) =>
            html`<th scope="col" class=${columnClasses[index]} style=${{ "--share": width && toCssPercent(width / totalWidth) }}>${header}</th>`,
        )}
      </tr>
    </thead>
    <tbody>
      ${rows?.map((row) => html`<${Row} key=${props.id(row)} row=${row} columnClasses=${columnClasses} table=${props} />`)}
      ${rows?.length === 0 && html`<tr><td colspan=${columns.length} class="quiet">${empty}</td></tr>`}
      ${!rows &&
      Array.from({ length: placeholderRows }, (_, index) => html`<tr key=${index}>${columnClasses.map((kind) => html`<td class="${kind} quiet">–</td>`)}</tr>`)}
    </tbody>
  </table></div>`;
}

/** @template T @param {{ row: T, columnClasses: string[], table: TableProps<T> }} props */
function Row({ row, columnClasses, table }) {
  const { columns, to, isSelected, isStale, mergedCell } = table;
  const link = to?.(row);
  const mergedContent = mergedCell?.(row);
  const classNames = [isSelected?.(row) && "chosen", isStale?.(row) && "old", link && "leads"].filter(Boolean).join(" ");
  return html`<tr class=${classNames} data-row=${link ? undefined : ""} tabindex=${link ? undefined : -1}>
    ${columns.slice(0, mergedContent ? 2 : undefined).map((column, index) => {
      const content = html`<${Cell} row=${row} column=${column} />`;
      return index
        ? html`<td class=${columnClasses[index]}>${content}</td>`
        : html`<th scope="row" class=${columnClasses[index]}>
            ${link ? html`<a href=${link} data-row aria-current=${isSelected?.(row) ? "true" : undefined}>${content}</a>` : content}
          </th>`;
    })}
    ${mergedContent && html`<td colspan=${columns.length - 2} class="quiet">${mergedContent}</td>`}
  </tr>`;
}

/** @template T @param {{ row: T, column: Column<T> }} props */
function Cell({ row, column }) {
  const severity = column.mark?.(row);
  const value = column.cell(row) ?? html`<span class="quiet">–</span>`;
  const text = html`<${SeverityText} severity=${severity} after=${!column.isNumeric}>${typeof value === "string" ? html`<${Wrappable} text=${value} />` : value}<//>`;
  if (!column.before) return text;
  return html`<${Fragment}>${column.before(row, severity)}<span class="beside" style=${{ minWidth: `${column.textWidthPx}px` }}>${text}</span><//>`;
}
