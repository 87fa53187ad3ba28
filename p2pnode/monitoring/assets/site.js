// Draws the charts of a site's report. Its text is in the file already.
"use strict";

function drawSite(name, site, named) {
  if (!site) return;
  const at = (id) => document.getElementById(id);
  const marks = { kept: site.round, missed: site.missed };
  if (at("scores")) drawScoreCurves(at("scores").querySelector(".pair"), site.scores, name, site.members.map((member) => member.name), marks, named);

  // The last evaluation is of the exported model, which may be of an earlier round.
  const onTheWay = (points = []) => points.filter(([step]) => (site.round ?? site.steps) === site.steps || step < site.steps);
  const [loss, accuracy, batches] = [onTheWay(site.curves?.loss), onTheWay(site.curves?.accuracy), site.curves?.batches ?? []];
  at("own-curves").hidden = at("own-loss").parentElement.hidden = [loss, accuracy, batches].every((points) => points.length < 2);
  at("own-accuracy").hidden = accuracy.length < 2;
  const series = [{ name: "test data", points: loss, marked: true }, { name: "last training batch", points: batches, faint: true }];
  Draw.curves(at("own-loss"), series.filter((one) => one.points.length), "loss", { rangemode: "tozero" }, true, site.unit, marks);
  if (accuracy.length > 1) Draw.curves(at("own-accuracy"), [{ name: "test data", points: accuracy, marked: true }], "accuracy", { range: [0, 1.02] }, true, site.unit, marks);
}
