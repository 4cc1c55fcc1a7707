/** Move the focus between a list's buttons with the arrow keys. */
export function step(event: KeyboardEvent & { currentTarget: HTMLElement }) {
  const offsets: Record<string, number> = { ArrowDown: 1, ArrowUp: -1 };
  const offset = offsets[event.key];
  const buttons = [...event.currentTarget.querySelectorAll("button")];
  const at = buttons.indexOf(document.activeElement as HTMLButtonElement);
  if (offset === undefined || at < 0) return;
  event.preventDefault();
  buttons[at + offset]?.focus();
}
