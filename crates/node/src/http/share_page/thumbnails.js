// @ts-check
// Loads the thumbnails near the viewport and releases the others, so that time and memory do not grow with the album.

import { element } from './elements.js';
import { errorCode } from './link.js';

/** A node serves four downloads per link at a time. One is left for the photo in the viewer. */
const MAX_THUMBNAIL_DOWNLOADS = 3;
/** About 5 MB of JPEG data. */
const MAX_CACHED_THUMBNAILS = 150;

/**
 * Draws the central square of a thumbnail. An image element would be simpler, but Chromium caches its decoded pixels long
 * after it is removed, which adds up to 500 MB for 1,000 thumbnails.
 * @param {Uint8Array} jpeg
 * @param {number} maxSide
 */
async function drawThumbnail(jpeg, maxSide) {
  const bitmap = await createImageBitmap(new Blob([jpeg], { type: 'image/jpeg' }));
  const crop = Math.min(bitmap.width, bitmap.height);
  const side = Math.min(crop, Math.ceil(maxSide));
  const canvas = element('canvas', { width: side, height: side });
  const context = /** @type {CanvasRenderingContext2D} */ (canvas.getContext('2d'));
  context.imageSmoothingQuality = 'high';
  context.drawImage(bitmap, (bitmap.width - crop) / 2, (bitmap.height - crop) / 2, crop, crop, 0, 0, side, side);
  bitmap.close();
  return canvas;
}

/**
 * Frees a canvas without waiting for garbage collection.
 * @param {HTMLCanvasElement | null} canvas
 */
function releaseCanvas(canvas) {
  if (canvas) Object.assign(canvas, { width: 0, height: 0 }).remove();
}

export class ThumbnailLoader {
  /**
   * @param {import('./link.js').ShareLink} link
   * @param {(tile: Element) => void} onFailure Called if a tile's thumbnail is permanently unavailable.
   */
  constructor(link, onFailure) {
    this.link = link;
    this.onFailure = onFailure;
    this.downloads = 0;
    /** @type {Map<Element, import('./link.js').Photo>} */
    this.photos = new Map();
    /** @type {Set<Element>} The tiles near the viewport. */
    this.nearby = new Set();
    /** @type {Set<Element>} The nearby tiles whose download has not started. */
    this.waiting = new Set();
    /** @type {Map<import('./link.js').Photo, Uint8Array>} Oldest first. */
    this.cache = new Map();
    this.observer = new IntersectionObserver((entries) => this.update(entries), { rootMargin: '50% 0px' });
  }

  /**
   * @param {Element} tile
   * @param {import('./link.js').Photo} photo
   */
  add(tile, photo) {
    this.photos.set(tile, photo);
    this.observer.observe(tile);
  }

  /**
   * Returns a photo's thumbnail, if it has one.
   * @param {import('./link.js').Photo} photo
   */
  async get(photo) {
    const jpeg = this.cache.get(photo) ?? (await this.link.loadThumbnail(photo));
    this.cache.delete(photo);
    if (jpeg) this.cache.set(photo, jpeg);
    if (this.cache.size > MAX_CACHED_THUMBNAILS) this.cache.delete(this.cache.keys().next().value);
    return jpeg;
  }

  /** @param {IntersectionObserverEntry[]} entries */
  update(entries) {
    for (const { target, isIntersecting } of entries) {
      for (const tiles of [this.nearby, this.waiting]) tiles[isIntersecting ? 'add' : 'delete'](target);
      if (!isIntersecting) releaseCanvas(target.querySelector('canvas'));
    }
    this.startDownloads();
  }

  /** Starts with the visible tiles, from the top. */
  startDownloads() {
    while (this.downloads < MAX_THUMBNAIL_DOWNLOADS && this.waiting.size > 0) {
      const ranked = [...this.waiting].map((tile) => {
        const { top, bottom } = tile.getBoundingClientRect();
        return { tile, rank: bottom > 0 ? top : innerHeight - bottom };
      });
      const { tile } = ranked.reduce((best, other) => (other.rank < best.rank ? other : best));
      this.waiting.delete(tile);
      this.downloads++;
      this.fill(tile).finally(() => {
        this.downloads--;
        this.startDownloads();
      });
    }
  }

  /** @param {Element} tile */
  async fill(tile) {
    const photo = this.photos.get(tile);
    try {
      const jpeg = photo && (await this.get(photo));
      if (!jpeg) return;
      const canvas = await drawThumbnail(jpeg, tile.clientWidth * devicePixelRatio);
      canvas.classList.toggle('blurred', photo.thumbnail?.kind === 'blurred');
      if (this.nearby.has(tile) && !tile.querySelector('canvas')) tile.prepend(canvas);
      else releaseCanvas(canvas);
    } catch (error) {
      if (errorCode(error) !== 'unreachable') this.onFailure(tile);
      else if (this.nearby.has(tile)) this.waiting.add(tile);
    }
  }
}
