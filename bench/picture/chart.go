package picture

// Sizes in pixels.
const (
	chartWidth, chartHeight = 680, 330

	marginLeft, marginRight = 76, 24
	marginTop, marginBottom = 40, 52

	left, right = marginLeft, chartWidth - marginRight
	top, bottom = marginTop, chartHeight - marginBottom

	textHeight = 12
)

// curve is a line in a chart. A curve without a name is left out of the legend.
type curve struct {
	name   string
	color  int
	points []point
}

type point struct{ x, y float64 }

// drawChart draws the axes, the curves and the legend.
func (s *svg) chart(title string, x, y axis, curves []curve) {
	s.title(title)
	s.bottomAxis(&x, left)
	for _, t := range y.ticks {
		at := bottom - y.part(t.value)*(bottom-top)
		s.line(left, at, right, at, pale)
		s.text(left-8, at+4, "end", t.label)
	}
	s.upright(16, (top+bottom)/2, y.label)
	s.line(left, bottom, right, bottom, ink)
	for _, c := range curves {
		s.curve(&x, &y, c)
	}
	s.legend(curves)
}

// drawBottomAxis draws the horizontal axis of a chart whose left edge is at from.
func (s *svg) bottomAxis(a *axis, from float64) {
	for _, t := range a.ticks {
		at := from + a.part(t.value)*(right-from)
		s.line(at, top, at, bottom, pale)
		s.text(at, bottom+18, "middle", t.label)
	}
	s.text((from+right)/2, bottom+38, "middle", a.label)
}

func (s *svg) curve(x, y *axis, c curve) {
	if len(c.points) == 0 {
		return
	}
	dashes := ""
	if c.color >= len(palette) {
		dashes = ` stroke-dasharray="6 3"`
	}
	s.WriteString(`<polyline points="`)
	for _, p := range c.points {
		s.addf("%.1f,%.1f", x.across(p.x), bottom-y.part(p.y)*(bottom-top))
	}
	s.addf(`" fill="none" stroke="%s" stroke-width="%g" stroke-linejoin="round"%s/>`, colorOf(c.color), wide, dashes)
}

// drawLegend lists the curves at the top left, which latency curves leave empty.
func (s *svg) legend(curves []curve) {
	y := float64(top + textHeight)
	for _, c := range curves {
		if c.name == "" {
			continue
		}
		s.rect(left+10, y-6, 18, 3, colorOf(c.color))
		s.text(left+34, y, "start", c.name)
		y += textHeight + 5
	}
}
