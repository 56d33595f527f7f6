// Writes words so that bash and zsh pass each of them on as one argument, whatever it contains.

import { readLiterally } from "./format.js";

const BYTE_ESCAPE = /\\x[0-9a-f]{2}/;

/** Quote a key. @param {string} key as `decodeKey` returns it */
export function quoteKey(key) {
  // zsh expands a word that starts with "=".
  if (/^(?!=)[\w/.:@%+,=-]+$/.test(key)) return key;
  if (!BYTE_ESCAPE.test(key)) return `'${key.replaceAll("'", `'\\''`)}'`;
  // The shell decodes \x and two digits, but also other backslash sequences, so escape those. Quotes become numbers,
  // because in a shell without $'...', \' would end the word.
  return `$'${key.replace(/\\(?!x[0-9a-f]{2})/g, "\\\\").replaceAll("'", "\\x27")}'`;
}

/** Quote a name, a path or a URL. Unlike in a key, a backslash in it is never an escape. @param {string} text */
export function quote(text) {
  return quoteKey(readLiterally(text));
}

/**
 * Join the arguments and the flags of a command, so that no argument is taken for a flag.
 * @param {string[]} args quoted
 * @param {string[]} flags quoted
 */
export function arrangeWords(args, flags = []) {
  const hasDash = args.some((word) => /^(\$?')?-/.test(word));
  return (hasDash ? [...flags, "--", ...args] : [...args, ...flags]).join(" ");
}

/** Whether a command has a zero byte, at which a shell would silently cut the argument off. @param {string} command */
export function hasZeroByte(command) {
  return command.includes("\\x00");
}
