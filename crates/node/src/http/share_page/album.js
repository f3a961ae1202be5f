// @ts-check
// A link to several photos: a grid of thumbnails, and the full-screen viewer.

import { UNSUPPORTED_AFTER_VIEW, UNSUPPORTED_BEFORE_VIEW, element, imageUrl, progressText, saveLink, times } from './elements.js';
import { baseName, canDisplay } from './formats.js';
import { NO_VIEWS_LEFT, RETRY_AFTER_DENIAL, errorCode, errorText } from './link.js';
import { ThumbnailLoader } from './thumbnails.js';
import { Viewer } from './viewer.js';

const MAX_PREFETCH_BYTES = 8 << 20;

/**
 * @typedef {import('./link.js').Photo} AlbumPhoto
 * @typedef {import('./viewer.js').Slide} AlbumSlide
 * @typedef {{ sealed: Promise<Uint8Array>, controller: AbortController, onProgress?: (bytes: number) => void }} Download
 */

/** @param {number} count */
const viewsLeftText = (count) => `${count || 'No'} ${count === 1 ? 'view' : 'views'} left`;

/**
 * Shows a question on a slide, and resolves when the user agrees.
 * @param {AlbumSlide} slide
 * @param {string} label
 * @param {Node[]} question
 */
function confirmOnSlide(slide, label, ...question) {
  return new Promise((onclick) => slide.showMessage(...question, element('button', { className: 'main', onclick }, label))).then(() => slide.showMessage());
}

/**
 * Returns the URL of an image, which is valid until the user leaves the slide.
 * @param {AlbumSlide} slide
 * @param {Uint8Array} file
 */
function slideUrl({ signal }, file) {
  if (signal.aborted) return '';
  const url = imageUrl(file);
  signal.addEventListener('abort', () => URL.revokeObjectURL(url));
  return url;
}

export class AlbumPage {
  /**
   * @param {HTMLElement} list
   * @param {AlbumPhoto[]} photos
   * @param {import('./views.js').ViewJournal} journal
   */
  constructor(list, photos, journal) {
    this.photos = photos;
    this.journal = journal;
    /** Whether the user has agreed that browsing spends views. */
    this.hasConsent = false;
    /** @type {Map<AlbumPhoto, Download>} The current photo and its neighbors. */
    this.downloads = new Map();
    this.thumbnails = new ThumbnailLoader(journal.link, (tile) => this.showName(this.tiles.findIndex((other) => other === tile)));
    this.viewer = new Viewer({
      count: () => photos.length,
      render: (index, slide) => this.render(index, slide),
      onClose: (index) => this.handleClose(index),
    });
    /** @type {HTMLButtonElement[]} */
    this.tiles = photos.map((_, index) => element('button', { className: 'tile', onclick: () => this.open(index) }));
    photos.forEach((photo, index) => {
      if (photo.thumbnail) this.thumbnails.add(this.tiles[index], photo);
      else this.showName(index);
      this.updateTile(index);
    });
    document.body.classList.add('album');
    list.replaceChildren(...this.tiles.map((tile) => element('li', {}, tile)));
    addEventListener('popstate', () => this.followHistory());
    this.followHistory();
  }

  /** @param {number} index */
  showName(index) {
    const tile = this.tiles[index];
    if (!tile.querySelector('.name')) tile.append(element('span', { className: 'name' }, baseName(this.photos[index].name)));
  }

  /** @param {number} index */
  updateTile(index) {
    const [photo, tile] = [this.photos[index], this.tiles[index]];
    let state = '';
    if (photo.isCounted && this.journal.has(photo)) state = 'Viewed';
    else if (photo.viewsLeft === 0) state = viewsLeftText(0);
    tile.setAttribute('aria-label', [baseName(photo.name), state].filter(Boolean).join(', '));
    tile.querySelector('.badge')?.remove();
    if (state) tile.append(element('span', { className: 'badge' }, state));
  }

  /**
   * The open viewer has a history entry, so that the Back button closes it and a reload returns to the same photo.
   * @param {number} index
   */
  open(index) {
    history.pushState({ image: this.photos[index].image }, '');
    this.viewer.open(index);
  }

  followHistory() {
    const index = this.photos.findIndex(({ image }) => image === history.state?.image);
    if (index >= 0) this.viewer.open(index);
    else this.viewer.close();
  }

  /** @param {number} index */
  handleClose(index) {
    this.cancelDownloadsExcept([]);
    if (history.state?.image) history.back();
    this.tiles[index].focus();
  }

  /**
   * @param {number} index
   * @param {AlbumSlide} slide
   */
  async render(index, slide) {
    const photo = this.photos[index];
    try {
      history.replaceState({ image: photo.image }, '');
    } catch {
      // Safari limits the rate of history changes.
    }
    this.cancelDownloadsExcept(this.photos.slice(Math.max(index - 1, 0), index + 2));
    slide.setTitle(baseName(photo.name));
    this.thumbnails.get(photo).then((jpeg) => jpeg && slide.showPreview(slideUrl(slide, jpeg)), () => {});
    try {
      await this.showPhoto(photo, slide);
      if (!slide.signal.aborted) this.prefetch(this.photos[index + 1]);
    } catch (error) {
      slide.setCaption('');
      const isFinal = errorCode(error) === 'denied' || errorCode(error) === 'not_found';
      const retry = element('button', { className: 'main', onclick: () => this.viewer.refresh() }, 'Try again');
      if (errorCode(error) !== 'forgotten') slide.showMessage(element('p', {}, errorText(error)), isFinal ? '' : retry);
      else if (!slide.signal.aborted) this.viewer.refresh();
    }
    this.updateTile(index);
  }

  /**
   * @param {AlbumPhoto} photo
   * @param {AlbumSlide} slide
   */
  async showPhoto(photo, slide) {
    if (photo.isCounted && !this.journal.has(photo)) {
      if (photo.viewsLeft > 0) await this.confirmView(photo, slide);
      else if (this.journal.wasDenied(photo)) await confirmOnSlide(slide, 'Try again', element('p', {}, RETRY_AFTER_DENIAL));
      else return slide.showMessage(element('p', {}, NO_VIEWS_LEFT));
    }
    if (slide.signal.aborted) return;
    const download = this.download(photo);
    download.onProgress = (bytes) => slide.setCaption(progressText(photo, bytes));
    const sealed = await download.sealed;
    // Only the photo on the screen may spend a view.
    if (slide.signal.aborted) return;
    const file = await this.journal.open(photo, sealed);
    const url = slideUrl(slide, file);
    const isDisplayed = await slide.showImage(url, baseName(photo.name));
    slide.setCaption(photo.isCounted ? viewsLeftText(photo.viewsLeft) : '');
    if (!isDisplayed) slide.showMessage(element('p', {}, UNSUPPORTED_AFTER_VIEW), saveLink(photo, file, url, 'Save photo'));
    else if (!photo.isCounted) slide.setActions(saveLink(photo, file, url, 'Save'));
  }

  /**
   * Asks once whether browsing may spend views, and each time for a photo that the browser cannot display.
   * @param {AlbumPhoto} photo
   * @param {AlbumSlide} slide
   */
  async confirmView(photo, slide) {
    if (!(await canDisplay(photo.type))) {
      await confirmOnSlide(slide, 'Use a view to save it', element('p', {}, UNSUPPORTED_BEFORE_VIEW));
    } else if (!this.hasConsent) {
      const terms = `You can view this photo ${times(photo.viewsLeft)}. Going back to a photo within an hour is free.`;
      await confirmOnSlide(slide, 'View photos', element('h3', {}, 'Each photo you open uses one view'), element('p', {}, terms));
      this.hasConsent = true;
    }
  }

  /**
   * Downloads the photo that the user is likely to open next. It stays encrypted, so this spends no view.
   * @param {AlbumPhoto | undefined} photo
   */
  prefetch(photo) {
    const isWanted = photo && (photo.viewsLeft > 0 || this.journal.has(photo)) && (photo.size ?? 0) <= MAX_PREFETCH_BYTES;
    if (isWanted) this.download(photo);
  }

  /** @param {AlbumPhoto} photo */
  download(photo) {
    const existing = this.downloads.get(photo);
    if (existing) return existing;
    const controller = new AbortController();
    const sealed = this.journal.link.download(photo, { signal: controller.signal, onProgress: (bytes) => download.onProgress?.(bytes) });
    /** @type {Download} */
    const download = { sealed, controller };
    this.downloads.set(photo, download);
    sealed.catch(() => controller.signal.aborted || this.downloads.delete(photo));
    return download;
  }

  /** @param {AlbumPhoto[]} retained */
  cancelDownloadsExcept(retained) {
    for (const [photo, { controller }] of this.downloads) {
      if (retained.includes(photo)) continue;
      controller.abort();
      this.downloads.delete(photo);
    }
  }
}
