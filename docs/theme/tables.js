/* Stacks the cells of each table that does not fit, as on a phone, and labels them. */
for (const table of document.querySelectorAll("article table")) {
  if (table.scrollWidth <= table.closest("article").clientWidth) continue;
  const labels = [...table.rows[0].cells].map((cell) => cell.textContent);
  for (const cell of labels.length > 2 ? table.querySelectorAll("td") : []) {
    if (labels[cell.cellIndex]) cell.dataset.label = labels[cell.cellIndex];
  }
  table.dataset.stacked = "";
}
