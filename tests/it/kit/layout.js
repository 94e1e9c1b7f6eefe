// Returns what makes the page unreadable at the current width: horizontal overflow, and text on top of other text.
const faults = [];
const page = document.documentElement;
if (page.scrollWidth > page.clientWidth) faults.push(`the page is ${page.scrollWidth} px wide in a window of ${page.clientWidth} px`);

const lines = [];
const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
while (walker.nextNode()) {
  const node = walker.currentNode;
  const parent = node.parentElement;
  if (!node.data.trim() || !parent.checkVisibility() || parent.closest(".unseen, .skip, option")) continue;
  const range = document.createRange();
  range.selectNodeContents(node);
  // A table scrolls inside its own box, which hides the rest.
  const edge = parent.closest(".scroll, pre")?.getBoundingClientRect().right ?? Infinity;
  for (const { left, right, top, bottom } of range.getClientRects()) {
    lines.push({ node, left, right: Math.min(right, edge), top, bottom });
  }
}

const quoted = (line) => JSON.stringify(line.node.data.slice(0, 40));
lines.forEach((one, index) => {
  for (const other of lines.slice(index + 1)) {
    const width = Math.min(one.right, other.right) - Math.max(one.left, other.left);
    const height = Math.min(one.bottom, other.bottom) - Math.max(one.top, other.top);
    // The boxes of neighbouring lines may touch.
    if (one.node !== other.node && width > 2 && height > 5) faults.push(`${quoted(one)} overlaps ${quoted(other)}`);
  }
});
return faults;
