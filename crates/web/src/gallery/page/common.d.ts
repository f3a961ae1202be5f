// The types of web/src/common.js, which the gallery serves as a module.

/** Requests `/api/PATH`. Rejects with the server's message unless the response is successful. */
export function call(path: string, options?: RequestInit): Promise<Response>;

/** Creates an element. Attributes that start with "on" are event listeners, and strings are inserted as text. */
export function element<Tag extends keyof HTMLElementTagNameMap>(
  tag: Tag,
  attributes?: Record<string, unknown>,
  ...children: (Node | string | null | undefined)[]
): HTMLElementTagNameMap[Tag];
