// @ts-check
// The full-screen image viewer of the gallery and the share page. It handles navigation and layout, and never loads an
// image by itself: each page decides what a slide displays, because opening an image may spend a view.

/** Clicks on a new message are ignored for this long, so that a double click cannot confirm it. */
const CLICK_GUARD_MS = 700;
const MIN_SWIPE_PIXELS = 48;
const MAX_TAP_PIXELS = 8;
/** Images with a greater ratio of height to width, such as long screenshots, scroll instead of shrinking. */
const MAX_FITTED_RATIO = 3;

/**
 * The viewer's contents for one image. Once `signal` is aborted, the methods do nothing.
 * @typedef {object} Slide
 * @property {AbortSignal} signal Aborted when the user moves to another image or closes the viewer.
 * @property {(text: string) => void} setTitle
 * @property {(text: string) => void} setCaption
 * @property {(...actions: Node[]) => void} setActions Sets the buttons and links in the top bar.
 * @property {(url: string) => void} showPreview Displays a thumbnail until the image is ready.
 * @property {(url: string, alt: string) => Promise<boolean>} showImage Resolves to whether the image was displayed.
 * @property {(...content: (Node | string)[]) => void} showMessage Without content, removes the message.
 */

/**
 * @typedef {object} ViewerOptions
 * @property {() => number} count Returns the number of images.
 * @property {(index: number, slide: Slide) => unknown} render Fills a slide. A rejection is displayed as a message.
 * @property {(index: number) => void} [onClose]
 */

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string} name The class name, without its prefix.
 * @param {Node[]} children
 */
function viewerPart(tag, name, ...children) {
  const part = document.createElement(tag);
  part.className = `viewer-${name}`;
  part.append(...children);
  return part;
}

/**
 * Creates a button for the viewer's bars.
 * @param {string} name The class name, without its prefix.
 * @param {string} label
 * @param {string} path The icon, as SVG path data in a 24 × 24 box.
 * @param {() => unknown} onclick
 */
export function iconButton(name, label, path, onclick) {
  const [icon, shape] = ['svg', 'path'].map((tag) => document.createElementNS('http://www.w3.org/2000/svg', tag));
  icon.setAttribute('viewBox', '0 0 24 24');
  shape.setAttribute('d', path);
  icon.append(shape);
  const button = Object.assign(viewerPart('button', name, icon), { type: 'button', title: label, onclick });
  button.classList.add('viewer-icon');
  button.setAttribute('aria-label', label);
  return button;
}

export class Viewer {
  /** @param {ViewerOptions} options */
  constructor(options) {
    this.options = options;
    this.index = 0;
    this.slideController = new AbortController();
    this.messageShownAt = 0;

    this.title = viewerPart('h2', 'title');
    this.position = viewerPart('span', 'position');
    this.actions = viewerPart('div', 'actions');
    this.stage = viewerPart('div', 'stage');
    this.message = viewerPart('div', 'message');
    this.caption = viewerPart('p', 'caption');
    this.previous = iconButton('previous', 'Previous', 'M15 5l-7 7 7 7', () => this.move(-1));
    this.next = iconButton('next', 'Next', 'M9 5l7 7-7 7', () => this.move(1));
    const close = iconButton('close', 'Close', 'M6 6l12 12M18 6L6 18', () => this.close());
    const fullscreen = iconButton('fullscreen', 'Full screen', 'M4 9V4h5M15 4h5v5M20 15v5h-5M9 20H4v-5', () => this.toggleFullscreen());
    fullscreen.hidden = !document.fullscreenEnabled;
    const bar = viewerPart('div', 'bar', close, viewerPart('div', 'heading', this.title, this.position), this.actions, fullscreen);
    this.main = viewerPart('div', 'main', this.stage, bar, this.message, this.previous, this.next, this.caption);
    /** The element that fills the screen, which a dialog cannot do. A page may append a side panel to it. */
    this.frame = viewerPart('div', 'frame', this.main);
    this.dialog = Object.assign(document.createElement('dialog'), { className: 'viewer' });
    this.dialog.setAttribute('aria-label', 'Photo viewer');
    this.dialog.append(this.frame);
    this.stage.tabIndex = -1;
    this.message.setAttribute('role', 'status');
    this.caption.setAttribute('role', 'status');
    document.body.append(this.dialog);

    this.dialog.addEventListener('close', () => this.handleClose());
    this.message.addEventListener('click', (event) => this.guardClick(event), true);
    document.addEventListener('keydown', (event) => this.handleKey(event));
    this.listenForGestures();
  }

  get isOpen() {
    return this.dialog.open;
  }

  /** @param {number} index */
  open(index) {
    this.index = index;
    if (!this.isOpen) this.dialog.showModal();
    document.documentElement.classList.add('viewer-open');
    this.main.classList.remove('viewer-bare');
    this.stage.focus();
    this.refresh();
  }

  close() {
    this.slideController.abort();
    this.dialog.close();
  }

  /** @param {number} step 1 for the next image, -1 for the previous one. */
  move(step) {
    if (!this.canMove(step)) return;
    this.index += step;
    this.refresh();
  }

  /** @param {number} step */
  canMove(step) {
    return this.index + step >= 0 && this.index + step < this.options.count();
  }

  /** Renders the current slide again. */
  async refresh() {
    if (!this.isOpen) return;
    this.clear();
    const count = this.options.count();
    this.position.textContent = count > 1 ? `${this.index + 1} / ${count}` : '';
    this.previous.hidden = !this.canMove(-1);
    this.next.hidden = !this.canMove(1);
    this.keepFocus();
    const slide = this.createSlide();
    try {
      await this.options.render(this.index, slide);
    } catch (error) {
      slide.showMessage(error instanceof Error ? error.message : String(error));
    }
  }

  clear() {
    this.slideController.abort();
    for (const part of [this.title, this.actions, this.stage, this.message, this.caption]) part.replaceChildren();
  }

  /** Moves the focus to the image if the focused control was removed or hidden. */
  keepFocus() {
    const focused = document.activeElement;
    if (focused === document.body || focused?.matches('[hidden]')) this.stage.focus();
  }

  /** @returns {Slide} */
  createSlide() {
    this.slideController = new AbortController();
    const { signal } = this.slideController;
    /** @type {<Args extends unknown[]>(update: (...args: Args) => void) => (...args: Args) => void} */
    const whileCurrent = (update) => (...args) => signal.aborted || update(...args);
    return {
      signal,
      setTitle: whileCurrent((text) => this.title.replaceChildren(text)),
      setCaption: whileCurrent((text) => this.caption.replaceChildren(...(text ? [text] : []))),
      setActions: whileCurrent((...actions) => this.actions.replaceChildren(...actions)),
      showMessage: whileCurrent((...content) => this.showMessage(content)),
      showPreview: whileCurrent((src) => {
        if (this.stage.querySelector('.viewer-image')) return;
        this.stage.replaceChildren(Object.assign(viewerPart('img', 'preview'), { src, alt: '', draggable: false }));
      }),
      showImage: async (src, alt) => {
        if (signal.aborted) return false;
        const image = Object.assign(viewerPart('img', 'image'), { alt, draggable: false });
        // `decode()` alone is not a test of the format: it also rejects valid images that exceed the decoder's cache.
        const isLoaded = await new Promise((resolve) => Object.assign(image, { onload: () => resolve(true), onerror: () => resolve(false), src }));
        if (isLoaded) await image.decode().catch(() => {});
        if (!isLoaded || signal.aborted || !this.isOpen) return false;
        image.classList.toggle('viewer-tall', image.naturalHeight > MAX_FITTED_RATIO * image.naturalWidth);
        this.stage.replaceChildren(image);
        this.showMessage([]);
        return true;
      },
    };
  }

  /** @param {(Node | string)[]} content */
  showMessage(content) {
    this.message.replaceChildren(...content);
    this.messageShownAt = performance.now();
    if (content.length) this.main.classList.remove('viewer-bare');
    this.message.querySelector('button')?.focus();
    this.keepFocus();
  }

  toggleFullscreen() {
    if (!document.fullscreenEnabled) return;
    (document.fullscreenElement ? document.exitFullscreen() : this.frame.requestFullscreen()).catch(() => {});
  }

  handleClose() {
    // The event is asynchronous, so the viewer may be open again.
    if (this.isOpen) return;
    this.clear();
    if (document.fullscreenElement) this.toggleFullscreen();
    document.documentElement.classList.remove('viewer-open');
    this.options.onClose?.(this.index);
  }

  /** @param {Event} event */
  guardClick(event) {
    if (performance.now() - this.messageShownAt >= CLICK_GUARD_MS) return;
    event.preventDefault();
    event.stopPropagation();
  }

  /** @param {KeyboardEvent} event */
  handleKey(event) {
    const target = /** @type {Element} */ (event.target);
    if (!this.isOpen || event.altKey || event.ctrlKey || event.metaKey) return;
    if (target.closest('input, select, textarea, dialog:not(.viewer)')) return;
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    // A held key acts once, so that it can neither confirm a message nor spend a series of views.
    if (step || (event.repeat && ['Enter', ' '].includes(event.key))) event.preventDefault();
    if (event.repeat) return;
    if (step) this.move(step);
    if (event.key === 'f') this.toggleFullscreen();
  }

  /** A horizontal swipe moves to a neighboring image, and a tap on the image toggles the controls. */
  listenForGestures() {
    /** @type {PointerEvent | null} */
    let start = null;
    const isZoomed = () => (window.visualViewport?.scale ?? 1) > 1.01;
    const reset = () => {
      start = null;
      this.stage.style.transform = '';
    };
    // While the page is zoomed in, dragging pans it.
    window.visualViewport?.addEventListener('resize', () => this.main.classList.toggle('viewer-zoomed', isZoomed()));
    this.main.addEventListener('pointerdown', (event) => {
      reset();
      const isOnControl = /** @type {Element} */ (event.target).closest('button, a, input');
      if (event.isPrimary && event.button === 0 && !isOnControl && !isZoomed()) start = event;
    });
    this.main.addEventListener('pointermove', (event) => {
      if (start) this.stage.style.transform = `translateX(${event.clientX - start.clientX}px)`;
    });
    this.main.addEventListener('pointerup', (event) => {
      if (!start) return;
      const [x, y] = [event.clientX - start.clientX, event.clientY - start.clientY];
      reset();
      if (Math.abs(x) >= Math.max(MIN_SWIPE_PIXELS, Math.abs(y))) this.move(-Math.sign(x));
      else if (Math.hypot(x, y) <= MAX_TAP_PIXELS && this.stage.querySelector('.viewer-image')) this.main.classList.toggle('viewer-bare');
    });
    this.main.addEventListener('pointercancel', reset);
    this.main.addEventListener('pointerleave', reset);
  }
}
