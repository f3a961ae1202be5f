// @ts-check
// Image formats: safe file names, and which formats this browser can display.

// The sender chooses an image's name and declared type, so neither is trusted. These rules mirror `crates/image/src/file_name.rs`.
const FORMATS = /** @type {[RegExp, string, string][]} */ ([
  [/^\x89PNG\r\n\x1a\n/, 'image/png', 'png apng'],
  [/^\xff\xd8\xff/, 'image/jpeg', 'jpg jpeg jpe jfif mpo'],
  [/^RIFF.{4}WEBP/s, 'image/webp', 'webp'],
  [/^.{4}ftyp(.{4})*?avi[fs]/s, 'image/avif', 'avif avifs'],
  [/^.{4}ftyp(.{4})*?crx /s, 'image/x-canon-cr3', 'cr3'],
  [/^.{4}ftyp(.{4})*?(he[iv][cxms]|mif1|msf1)/s, 'image/heic', 'heic heif hif heics heifs'],
  [/^GIF8[79]a/, 'image/gif', 'gif'],
  [/^(II[*+U]\0|MM\0[*+]|IIR[OS]|MMOR)/, 'image/tiff', 'tif tiff dng nef nrw cr2 arw sr2 srf pef srw orf rw2 rwl 3fr fff iiq erf mef mos dcr kdc'],
  [/^FUJIFILMCCD-RAW /, 'image/x-fuji-raf', 'raf'],
  [/^BM.{12}[\x0c-\x7c]\0\0\0/s, 'image/bmp', 'bmp dib'],
  [/^(\xff\x0a|\0\0\0\x0cJXL \r\n\x87\n)/, 'image/jxl', 'jxl'],
]).map(([signature, type, extensions]) => ({ signature, type, extensions: extensions.split(' ') }));
const MAX_STEM_BYTES = 200;

/** @param {Uint8Array} content */
export function formatOf(content) {
  const head = String.fromCharCode(...content.subarray(0, 64));
  return FORMATS.find(({ signature }) => signature.test(head)) ?? { type: 'application/octet-stream', extensions: ['bin'] };
}

/** @param {string} path */
export const baseName = (path) => path.replace(/^.*[/\\]/s, '').replace(/[\p{Cc}\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff]/gu, '');

/**
 * @param {string} name
 * @param {Uint8Array} content
 */
export function safeFileName(name, content) {
  const base = baseName(name);
  const [, before, suffix = ''] = base.match(/^(.*)\.([^.]*)$/) ?? [];
  /** @param {{ extensions: string[] }} format */
  const hasSuffix = ({ extensions }) => extensions.includes(suffix.toLowerCase());
  const format = formatOf(content);
  const full = (FORMATS.some(hasSuffix) ? before : base).replace(/[<>:"|?*]/g, '_').replace(/^[-.\s]+/, '');
  const { read } = new TextEncoder().encodeInto(full, new Uint8Array(MAX_STEM_BYTES));
  const stem = full.slice(0, read).replace(/[.\s]+$/, '') || 'image';
  const isWindowsDevice = /^(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\.|$)/i.test(stem);
  return `${isWindowsDevice ? '_' : ''}${stem}.${hasSuffix(format) ? suffix : format.extensions[0]}`;
}

/** A tiny image in each format that only some browsers display, base64-encoded. */
const FORMAT_SAMPLES = new Map([
  ['image/avif', 'AAAAHGZ0eXBhdmlmAAAAAGF2aWZtaWYxbWlhZgAAAOhtZXRhAAAAAAAAACFoZGxyAAAAAAAAAABwaWN0AAAAAAAAAAAAAAAAAAAAAA5waXRtAAAAAAABAAAAImlsb2MAAAAAREAAAQABAAAAAAEMAAEAAAAAAAAAFQAAACNpaW5mAAAAAAABAAAAFWluZmUCAAAAAAEAAGF2MDEAAAAAaGlwcnAAAABJaXBjbwAAABNjb2xybmNseAACAAIABoAAAAAMYXYxQ4EAHAAAAAAUaXNwZQAAAAAAAABAAAAAQAAAAA5waXhpAAAAAAEIAAAAF2lwbWEAAAAAAAAAAQABBIGCA4QAAAAdbWRhdBIACgYYFX/9hUAyCR+Q//EAvQSfQA=='],
  ['image/heic', 'AAAAHGZ0eXBoZWljAAAAAG1pZjFoZWljbWlhZgAAATptZXRhAAAAAAAAACFoZGxyAAAAAAAAAABwaWN0AAAAAAAAAAAAAAAAAAAAAA5waXRtAAAAAAABAAAAImlsb2MAAAAAREAAAQABAAAAAAFeAAEAAAAAAAAAEAAAACNpaW5mAAAAAAABAAAAFWluZmUCAAAAAAEAAGh2YzEAAAAAumlwcnAAAACcaXBjbwAAAHJodmNDAQQIAAAAAAAAAAAAHvAA/Pz4+AAADwMgAAEAF0ABDAH//wQIAAADAJ/4AAADAAAeugJAIQABACZCAQEECAAAAwCf+AAAAwAAHsCCBBZbqSSmubAgAAADACAAAAMAISIAAQAHRAHBcrAiQAAAABRpc3BlAAAAAAAAAEAAAABAAAAADnBpeGkAAAAAAQgAAAAWaXBtYQAAAAAAAAABAAEDgQKDAAAAGG1kYXQAAAAMKAGuCjD0HeS1/FDA'],
  ['image/jxl', '/woIELASCAgQAFwASxLFgkWAHL0xqnCBCV0qDp901Te/5QM='],
  ['image/tiff', 'SUkqAAoAAAB+AA0AAAEDAAEAAAABAAAAAQEDAAEAAAABAAAAAgEDAAEAAAAIAAAAAwEDAAEAAAABAAAABgEDAAEAAAABAAAACgEDAAEAAAABAAAAEQEEAAEAAAAIAAAAEgEDAAEAAAABAAAAFQEDAAEAAAABAAAAFgEDAAEAAAABAAAAFwEEAAEAAAABAAAAHAEDAAEAAAABAAAAKQEDAAIAAAAAAAEAAAAAAA=='],
]);

/**
 * Resolves to whether an image element could display its source.
 * @param {HTMLImageElement} image
 * @param {string} src
 * @returns {Promise<boolean>}
 */
export const loadImage = (image, src) => new Promise((resolve) => Object.assign(image, { onload: () => resolve(true), onerror: () => resolve(false), src }));

/**
 * Returns whether this browser displays a format.
 * @param {string} type A media type.
 */
export async function canDisplay(type) {
  const sample = FORMAT_SAMPLES.get(type);
  return sample ? loadImage(new Image(), `data:${type};base64,${sample}`) : /^image\/(jpeg|png|gif|webp|bmp)$/.test(type);
}
