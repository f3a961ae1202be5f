// @ts-check
// The inbox (incoming view requests and offers), and the outgoing ones that have no reply yet.
import { UNLIMITED_VIEWS, approveRequest, closeInboxItem, downloadOffer, getDownloadedBytes } from './api.js';
import { element } from './common.js';
import { actionButton, buttonRow, byId, isolate, notify, redraw, reportElements } from './controls.js';
import { confirmRevoke } from './ending.js';
import { inbox, owned, received, refreshAll } from './store.js';
import { BatchReport, compareNames, formatTime, listNames, plural } from './text.js';
import { createThumbnail } from './thumbnails.js';

/** @typedef {import('./api.js').InboxItem} InboxItem */

/** More requests are collapsed, as are several offers, so that the photos stay on the first screen. */
const MAX_EXPANDED_REQUESTS = 2;
/** Leaves some of the browser's six connections for the rest of the page. */
const MAX_CONCURRENT_DOWNLOADS = 3;
const PROGRESS_INTERVAL_MS = 500;

// State that survives a redraw.
/** @type {Set<string>} */
const expandedLists = new Set();
/** @type {Map<number, string>} The views entered for each request. */
const enteredViews = new Map();
/** @type {Map<number, HTMLProgressElement>} The running downloads. */
const progressBars = new Map();
/** @type {Set<number>} The offers that were accepted without asking. */
const repeatedOffers = new Set();
let isDownloadingAll = false;
let outgoingRequestCount = 0;

/** @param {InboxItem} item */
const photoName = (item) => element('bdi', { class: 'name' }, item.name);

/** @type {(headline: (Node | string)[], note?: string) => HTMLElement} */
const rowText = (headline, note) => element('div', { class: 'text' }, element('p', {}, ...headline), note && element('p', { class: 'soft' }, note));

/** @type {(item: InboxItem, label: string, action: () => Promise<unknown>, result: string, style?: string) => HTMLElement} */
const replyButton = (item, label, action, result, style) => actionButton(label, async () => {
  await action();
  notify(result);
  await refreshAll();
}, { class: style, 'data-key': `${label} ${item.number}` });

/** @type {(key: string, summary: string, items: InboxItem[], row: (item: InboxItem) => HTMLElement) => HTMLElement} */
function collapsedList(key, summary, items, row) {
  const list = element('ul', { class: 'rows' });
  const fill = () => list.firstChild ?? list.append(...items.map(row));
  const ontoggle = () => {
    if (!details.open) return expandedLists.delete(key);
    expandedLists.add(key);
    return fill();
  };
  const details = element('details', { open: expandedLists.has(key), ontoggle }, element('summary', { 'data-key': key }, summary), list);
  if (details.open) fill();
  return element('li', { class: 'collapsed' }, details);
}

/** @param {InboxItem} request */
function requestRow(request) {
  const { number, sender, name } = request;
  const views = element('input', { type: 'number', min: 1, max: UNLIMITED_VIEWS, required: true, 'data-key': `views ${number}` });
  views.value = enteredViews.get(number) ?? String(request.views);
  views.addEventListener('input', () => enteredViews.set(number, views.value));
  const approve = async () => {
    if (!views.reportValidity()) return;
    const granted = views.valueAsNumber;
    await approveRequest(number, granted);
    notify(`You gave ${sender} ${plural(granted, 'view')} of ${name}.`);
    await refreshAll();
  };
  return element('li', {},
    rowText([isolate(sender), ` requested ${plural(request.views, 'view')} of `, photoName(request)]),
    buttonRow(
      element('label', { class: 'inline' }, 'Views', views),
      actionButton('Approve', approve, { class: 'main', 'data-key': `approve ${number}` }),
      replyButton(request, 'Deny', () => closeInboxItem(number), 'Request denied.')));
}

/** @param {InboxItem} offer */
async function download(offer) {
  const bar = element('progress', { max: offer.bytes, value: 0, 'aria-label': `Downloading ${offer.name}` });
  progressBars.set(offer.number, bar);
  document.getElementById(`offer-${offer.number}`)?.append(bar);
  const update = () => getDownloadedBytes(offer.number).then((bytes) => bar.setAttribute('value', String(bytes)), () => {});
  const timer = setInterval(update, PROGRESS_INTERVAL_MS);
  try {
    return await downloadOffer(offer.number);
  } finally {
    clearInterval(timer);
    bar.remove();
    progressBars.delete(offer.number);
  }
}

const refreshAfterDownload = () => Promise.all([inbox.refresh(), received.refresh()]);

/** @param {InboxItem} offer */
function offerRow(offer) {
  const { number, sender, expires } = offer;
  const presence = offer.isAvailable ? `${sender} is online` : `${sender} is offline. This offer expires ${formatTime(expires)}`;
  const downloadOne = async () => {
    if (isDownloadingAll || progressBars.has(number)) return;
    notify(`Downloading ${offer.name} from ${sender}…`, 'busy');
    await download(offer);
    await refreshAfterDownload();
    notify(`Downloaded ${offer.name}. No views were used.`);
  };
  return element('li', { id: `offer-${number}` },
    createThumbnail(offer.previewPath),
    rowText([isolate(sender), ' wants to share ', photoName(offer), `, ${plural(offer.views, 'view')}`],
      offer.isStored ? `Available until ${formatTime(expires)}` : presence),
    buttonRow(
      actionButton('Download', downloadOne, { class: 'main', disabled: !offer.isAvailable, 'data-key': `download ${number}` }),
      replyButton(offer, 'Decline', () => closeInboxItem(number), 'Offer declined.')),
    progressBars.get(number));
}

/** @param {InboxItem[]} offers */
async function downloadAll(offers) {
  if (isDownloadingAll) return;
  isDownloadingAll = true;
  const wanted = offers.filter((offer) => !progressBars.has(offer.number));
  const report = new BatchReport('downloaded');
  const queue = wanted.entries();
  const work = async () => {
    for (const [index, offer] of queue) {
      notify(`Downloading ${offer.name} (${index + 1} of ${wanted.length})…`, 'busy');
      await download(offer).catch((error) => report.addFailure(offer.name, error));
    }
  };
  await Promise.all(Array.from({ length: MAX_CONCURRENT_DOWNLOADS }, work));
  await refreshAfterDownload();
  isDownloadingAll = false;
  const count = wanted.length - report.failureCount;
  notify(count ? `${plural(count, 'photo')} downloaded. No views were used.` : '', report.tone, reportElements(report));
}

/** @param {InboxItem[]} offers */
function allOffersRow(offers) {
  const available = offers.filter((offer) => offer.isAvailable);
  const senders = listNames([...new Set(offers.map((offer) => offer.sender))]);
  const availability = available.length < offers.length ? `; ${available.length} available now` : '';
  return element('li', {},
    rowText([`You have been offered ${plural(offers.length, 'photo')}`], `From ${senders}${availability}`),
    actionButton('Download all', () => downloadAll(available), { class: 'main', disabled: !available.length, 'data-key': 'download all' }));
}

/** @param {InboxItem} item */
function outgoingRow(item) {
  const { number, isOffer, image, recipient } = item;
  const headline = isOffer ? [isolate(recipient?.name ?? 'The recipient'), ' has not downloaded '] : [`You requested ${plural(item.views, 'view')} of `];
  const withdraw = async () => {
    if (isOffer) await owned.refresh();
    if (isOffer && owned.error) throw owned.error;
    const photo = owned.value?.photos.find(({ copies }) => copies.includes(image));
    const holder = isOffer && recipient && owned.value?.holders[recipient.id];
    // The recipient may have the file from another source, so the views are revoked with the offer.
    if (photo && holder) return confirmRevoke([photo], [holder], () => closeInboxItem(number));
    await closeInboxItem(number);
    notify('Withdrawn.');
    return refreshAll();
  };
  const button = actionButton('Withdraw', withdraw, { 'data-key': `Withdraw ${number}` });
  return element('li', {}, rowText([...headline, photoName(item)], `Expires ${formatTime(item.expires)}`), button);
}

/** A photo that is offered again, e.g. in a new album, needs no download. Accepting it updates its albums. */
async function acceptRepeatedOffers() {
  const images = new Set(received.value?.map((photo) => photo.image));
  const incoming = (inbox.value?.items ?? []).filter((item) => item.isOffer && !item.isOutgoing);
  const repeated = incoming.filter((offer) => images.has(offer.image) && !repeatedOffers.has(offer.number));
  if (!repeated.length) return;
  for (const offer of repeated) repeatedOffers.add(offer.number);
  // An offer that fails stays in the inbox.
  for (const offer of repeated) await downloadOffer(offer.number).catch(() => {});
  await refreshAfterDownload();
}

function drawInbox() {
  const items = inbox.value?.items ?? [];
  const outgoing = items.filter((item) => item.isOutgoing);
  const requests = items.filter((item) => !item.isOutgoing && !item.isOffer);
  const offers = items.filter((item) => !item.isOutgoing && item.isOffer).sort((a, b) => compareNames(a.name, b.name));
  const requestRows = requests.length > MAX_EXPANDED_REQUESTS
    ? [collapsedList('requests', `Show ${plural(requests.length, 'view request')}`, requests, requestRow)]
    : requests.map(requestRow);
  const offerRows = offers.length > 1
    ? [allOffersRow(offers), collapsedList('offers', 'Show individual offers', offers, offerRow)]
    : offers.map(offerRow);
  redraw(byId('inbox-items'), [...requestRows, ...offerRows]);
  byId('inbox').hidden = outgoing.length === items.length;
  redraw(byId('outbox'), [collapsedList('outgoing', `Sent offers and requests without a reply (${outgoing.length})`, outgoing, outgoingRow)]);
  byId('outbox').hidden = !outgoing.length;
}

/** A request that leaves the inbox may have been approved, which changes the views left. */
function refreshAfterReply() {
  const count = inbox.value?.items.filter((item) => item.isOutgoing && !item.isOffer).length ?? 0;
  if (count < outgoingRequestCount) received.refresh();
  outgoingRequestCount = count;
}

export function startInbox() {
  inbox.subscribe(refreshAfterReply);
  inbox.subscribe(drawInbox);
  inbox.subscribe(acceptRepeatedOffers);
  received.subscribe(acceptRepeatedOffers);
}
