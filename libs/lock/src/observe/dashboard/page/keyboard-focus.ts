/**
 * Redraws the page, and restores the keyboard focus afterwards. A browser drops the focus when the focused element is removed or moved, and
 * the next Tab or `j` would then start from the top.
 *
 * @param left - the URL of the lock whose page the visitor has just left. The link to that lock gets the focus.
 */
export function drawKeepingFocus(draw: () => void, left?: string): void {
  const before = document.activeElement;
  draw();
  if (before === document.body || document.activeElement !== document.body) return;
  const address = left ?? before?.getAttribute('href');
  const links = [...document.querySelectorAll<HTMLElement>('.card a')];
  const link = links.find((each) => each.getAttribute('href') === address);
  // Scroll only after the visitor has navigated, and not on a periodic update.
  (link ?? document.querySelector('h1'))?.focus({ preventScroll: left === undefined });
}
