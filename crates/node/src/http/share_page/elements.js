// @ts-check
// The elements and texts that single photos and albums have in common.

import { formatOf, safeFileName } from './formats.js';

export const UNSUPPORTED_BEFORE_VIEW =
  'Your browser cannot display this photo’s format. Open the link in another browser, or use a view to save the photo and open it in another app.';
export const UNSUPPORTED_AFTER_VIEW = 'Your browser cannot display this photo. Save it and open it in another app.';

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Partial<HTMLElementTagNameMap[Tag]>} properties
 * @param {(Node | string)[]} children
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function element(tag, properties, ...children) {
  const created = Object.assign(document.createElement(tag), properties);
  created.append(...children);
  return created;
}

/** @param {number} count */
export const times = (count) => (count === 1 ? 'once' : `${count} times`);
/** @param {number} count */
export const moreTimes = (count) => (count === 1 ? 'once more' : `${count} more times`);

/** @param {Date} date */
export function formatDate(date) {
  const year = date.getFullYear() === new Date().getFullYear() ? undefined : 'numeric';
  return date.toLocaleDateString('en', { month: 'long', day: 'numeric', year }).replace(/ /g, '\u00a0');
}

/** @type {(photo: import('./link.js').Photo, bytes: number) => string} */
export const progressText = ({ size }, bytes) => (size ? `Downloading: ${Math.round((100 * bytes) / size)}%` : 'Downloading…');

/** @param {Uint8Array} file */
export const imageUrl = (file) => URL.createObjectURL(new Blob([file], { type: formatOf(file).type }));

/** @type {(photo: import('./link.js').Photo, file: Uint8Array, href: string, label: string) => HTMLAnchorElement} */
export const saveLink = (photo, file, href, label) => element('a', { href, download: safeFileName(photo.name, file) }, label);
