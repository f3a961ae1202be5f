// @ts-check
// The viewer's side panel: a photo's properties, its recipients and their permissions, and its view history.
import { accessButtons, copyLinkButton, describeAccess, describeTimes, linkScope } from './access.js';
import { openAddDialog } from './albums.js';
import { UNLIMITED_VIEWS, getViewHistory, requestViews } from './api.js';
import { element } from './common.js';
import { actionButton, buttonRow, isolate, paragraph, redraw, statusArea } from './controls.js';
import { openLinkDialog, openUserDialog } from './share_dialog.js';
import { holderOf, inbox } from './store.js';
import { describeError, formatTime, plural } from './text.js';

/** @typedef {import('./api.js').Photo} Photo */
/** @typedef {import('./api.js').OwnedPhoto} OwnedPhoto */
/** @typedef {import('./api.js').ReceivedPhoto} ReceivedPhoto */
/** @typedef {import('./api.js').Access} Access */

export class DetailsPanel {
  /** @param {HTMLElement} parent */
  constructor(parent) {
    /** @type {Photo | null} */
    this.photo = null;
    this.parent = parent;
    this.content = element('div');
    this.status = statusArea();
    this.panel = element('aside', { id: 'details', 'aria-label': 'Details', tabindex: -1 }, this.content, this.status);
    this.toggleButton = element('button', { type: 'button', 'aria-expanded': 'false', onclick: () => this.toggle() }, 'Details');
    parent.closest('dialog')?.addEventListener('keydown', (event) => {
      if (event.key === 'i' && !event.repeat && !event.altKey && !event.ctrlKey && !event.metaKey) this.toggle();
    });
  }

  toggle() {
    if (this.panel.isConnected) {
      this.panel.remove();
      this.toggleButton.focus();
    } else {
      this.parent.append(this.panel);
      this.panel.focus();
    }
    this.toggleButton.setAttribute('aria-expanded', String(this.panel.isConnected));
    if (this.photo) this.show(this.photo);
  }

  /** @param {Photo} photo */
  show(photo) {
    if (photo.id !== this.photo?.id) this.status.replaceChildren();
    this.photo = photo;
    if (!this.panel.isConnected) return;
    redraw(this.content, [element('h2', {}, isolate(photo.name)), ...(photo.isOwned ? ownedDetails(photo) : receivedDetails(photo))]);
    if (document.activeElement === document.body) this.panel.focus();
  }
}

/**
 * Whether the permission is in force, even if no views are left.
 * @param {ReceivedPhoto} photo
 */
export const hasAccess = ({ balance }) => Boolean(balance && !balance.is_revoked);

/** @param {import('./api.js').ViewBalance} balance */
function describeBalance({ left, spent, leased, is_revoked: isRevoked }) {
  if (isRevoked) return 'Access revoked';
  return left > UNLIMITED_VIEWS / 2 ? 'Unlimited views' : `${left} of ${plural(left + spent + leased, 'view')} left`;
}

/** @type {(photo: Photo, first: Record<string, string | null>) => HTMLElement} Omits the properties without a value. */
function propertyList(photo, first) {
  const properties = {
    ...first,
    [photo.albums.length === 1 ? 'Album' : 'Albums']: photo.albums.join(', '),
    Expires: photo.isOwned || photo.expires === null ? null : formatTime(photo.expires),
    'Encrypted file': photo.file ?? 'Not on this computer',
  };
  const rows = Object.entries(properties).flatMap(([name, value]) => (value ? [element('dt', {}, name), element('dd', {}, isolate(value))] : []));
  return element('dl', {}, ...rows);
}

/** @param {ReceivedPhoto} photo */
export function requestViewsButton(photo) {
  const request = async () => {
    const outcome = await requestViews(photo.id, photo.balance?.granted || 1).then(() => 'Request sent to the owner.', describeError);
    button.replaceWith(paragraph(outcome));
    await inbox.refresh();
  };
  const button = actionButton('Request views', request, { class: 'main' });
  return button;
}

/** @param {ReceivedPhoto} photo */
function receivedDetails(photo) {
  return [
    propertyList(photo, { From: photo.owner, Views: photo.balance ? describeBalance(photo.balance) : 'No access' }),
    photo.balance?.left ? null : requestViewsButton(photo),
  ];
}

/** @param {OwnedPhoto} photo */
function ownedDetails(photo) {
  const rows = photo.access.map((access) => accessRow(photo, access));
  const opened = photo.access.reduce((sum, { used }) => sum + used, 0);
  const photos = [photo];
  /** @type {(label: string, action: () => void) => HTMLElement} */
  const button = (label, action) => actionButton(label, action, { class: 'main', 'data-key': label });
  const actions = buttonRow(
    button('Share', () => openUserDialog({ photos })),
    button('Create link', () => openLinkDialog({ photos })),
    button('Add to album', () => openAddDialog(photos)));
  return [
    propertyList(photo, {}),
    element('h3', {}, 'Shared with'),
    rows.length ? element('ul', { class: 'access' }, ...rows) : element('p', { class: 'soft' }, 'Only you can open this photo.'),
    photo.isShareable ? actions : element('p', { class: 'soft' }, 'To share this photo from here, add its latest version again.'),
    ...(opened ? [element('h3', {}, `Opened ${plural(opened, 'time')}`), viewHistory(photo)] : []),
  ];
}

/** @type {(photo: OwnedPhoto, access: Access) => HTMLElement} */
function accessRow(photo, access) {
  const holder = holderOf(access);
  const kind = holder.link ? element('span', { class: 'soft' }, ' (link)') : null;
  const isOpenLink = holder.link && access.state === 'open';
  return element('li', {},
    element('p', {}, element('bdi', { class: 'name' }, holder.name), kind, `: ${describeAccess(access)}`),
    element('p', { class: 'soft' }, isOpenLink ? `The link opens ${linkScope(holder).opens}. ` : null, describeTimes(access)),
    accessButtons(photo, access, isOpenLink ? copyLinkButton(holder) : null));
}

/** @param {OwnedPhoto} photo */
function viewHistory(photo) {
  const list = element('ol');
  getViewHistory(photo).then(
    (views) => list.append(...views.map(({ viewer, at, leased }) =>
      element('li', {}, isolate(viewer), `, ${formatTime(at)}`, leased ? `: reserved ${plural(leased, 'view')} for offline use` : null))),
    (error) => list.append(element('li', {}, paragraph(describeError(error)))));
  return list;
}
