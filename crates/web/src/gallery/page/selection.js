// @ts-check
// The owner's selected photos, and the bar with the actions on them.
import { afterAction } from './actions.js';
import { confirmRemovePhotos, openAddDialog } from './albums.js';
import { element } from './common.js';
import { actionButton, byId, redraw } from './controls.js';
import { confirmRevoke } from './ending.js';
import { openLinkDialog, openUserDialog } from './share_dialog.js';
import { holderOf, isActive, owned } from './store.js';
import { compareNames } from './text.js';

/** @typedef {import('./api.js').Photo} Photo */

/** @type {Set<string>} */
const selectedIds = new Set();
/** @type {string | null} The album in which the latest photo was selected. */
let lastAlbum = null;
let isOn = false;
let onChange = () => {};

export const isSelecting = () => isOn;

/** @param {string} id */
export const isSelected = (id) => selectedIds.has(id);

/** @type {(photos: Photo[], isWanted: boolean, album: string | null) => void} */
export function select(photos, isWanted, album) {
  for (const { id } of photos) {
    if (isWanted) selectedIds.add(id);
    else selectedIds.delete(id);
  }
  lastAlbum = album;
  isOn = true;
  update();
}

export function endSelection() {
  const hadFocus = byId('selection').contains(document.activeElement);
  selectedIds.clear();
  isOn = false;
  update();
  if (hadFocus) byId('select').focus();
}

function update() {
  drawBar();
  onChange();
}

function drawBar() {
  byId('selection').hidden = !isOn;
  byId('select').setAttribute('aria-pressed', String(isOn));
  if (!isOn) return;
  const photos = (owned.value?.photos ?? []).filter((photo) => selectedIds.has(photo.id)).sort((a, b) => compareNames(a.name, b.name));
  const holders = photos.flatMap((photo) => photo.access.filter(isActive).map(holderOf));
  const people = [...new Map(holders.map((holder) => [holder.person, holder])).values()].sort((a, b) => compareNames(a.name, b.name));
  /** @type {(label: string, action: () => unknown, isPossible?: boolean) => HTMLElement | null} */
  const button = (label, action, isPossible = true) => (photos.length && isPossible ? actionButton(label, action, { 'data-key': label }) : null);
  redraw(byId('selection'), [
    element('p', { class: 'name', role: 'status' }, photos.length ? `${photos.length.toLocaleString('en')} selected` : 'Choose photos'),
    button('Share', () => openUserDialog({ photos })),
    button('Create link', () => openLinkDialog({ photos })),
    button('Add to album', () => openAddDialog(photos)),
    button('Remove from album', () => confirmRemovePhotos(photos, lastAlbum), photos.some((photo) => photo.albums.length > 0)),
    button('End access', () => confirmRevoke(photos, people), people.length > 0),
    actionButton('Done', endSelection, { class: 'main', 'data-key': 'done' }),
  ]);
}

/** @param {() => void} listener Called when the selection changes. */
export function startSelection(listener) {
  onChange = listener;
  owned.subscribe(drawBar);
  // A later action must not include photos that were selected for this one, and have scrolled out of sight.
  afterAction(endSelection);
  byId('select').addEventListener('click', () => (isOn ? endSelection() : select([], true, null)));
  document.addEventListener('keydown', (event) => {
    if (event.key === 'Escape' && isOn && !document.querySelector('dialog[open]')) endSelection();
  });
}
