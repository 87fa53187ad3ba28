// Draws the charts of a site's report. Its text is in the file already.
"use strict";

function drawSite(name, site, named) {
  if (!site) return;
  const at = (id) => document.getElementById(id);
  const { marks, loss, accuracy, batches } = site;
  if (at("scores")) drawScoreCurves(at("scores").querySelector(".pair"), site.scores, name, site.members, marks, named);

  at("own-curves").hidden = at("own-loss").parentElement.hidden = [loss, accuracy, batches].every((points) => points.length < 2);
  at("own-accuracy").hidden = accuracy.length < 2;
  const series = [{ name: "test data", points: loss, marked: true }, { name: "last training batch", points: batches, faint: true }];
  Draw.curves(at("own-loss"), series.filter((one) => one.points.length), "loss", { rangemode: "tozero" }, true, site.unit, marks);
  if (accuracy.length > 1) Draw.curves(at("own-accuracy"), [{ name: "test data", points: accuracy, marked: true }], "accuracy", { range: [0, 1.02] }, true, site.unit, marks);
}
