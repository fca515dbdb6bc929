package picture

import (
	"bytes"
	"encoding/xml"
	"fmt"
)

const (
	ink  = "#333333"
	pale = "#e4e4e4"
	wide = 1.8 // line width of a curve, in pixels
)

// palette holds the colors of curves and bars. When they run out, curves reuse them with dashed lines.
var palette = []string{
	"#2f6fb0", "#e8743b", "#3c9d5a", "#c9433f", "#8461b5", "#d6a41f", "#2a9d9b", "#d4679f", "#7a5c45", "#8a8f98",
}

func colorOf(i int) string { return palette[i%len(palette)] }

// svg is an SVG document under construction. Coordinates are pixels from the top left.
type svg struct{ bytes.Buffer }

// newSVG starts a document with a grid of charts.
func newSVG(rows, columns int) *svg { return newSheet(columns*chartWidth, rows*chartHeight) }

func newSheet(width, height int) *svg {
	s := new(svg)
	s.addf(`<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %d %d" `+
		`font-family="Helvetica, Arial, 'Liberation Sans', sans-serif" font-size="12" fill="%s">`, width, height, width, height, ink)
	s.rect(0, 0, float64(width), float64(height), "#ffffff")
	return s
}

func (s *svg) addf(format string, args ...any) {
	_, _ = fmt.Fprintf(s, format+"\n", args...) // writes to a bytes.Buffer cannot fail
}

// inCell calls draw with the origin moved to one cell of the grid.
func (s *svg) place(row, column int, draw func()) {
	s.addf(`<g transform="translate(%d %d)">`, column*chartWidth, row*chartHeight)
	draw()
	s.addf(`</g>`)
}

func (s *svg) end() []byte {
	s.addf(`</svg>`)
	return s.Bytes()
}

func (s *svg) rect(x, y, width, height float64, color string) {
	s.addf(`<rect x="%.1f" y="%.1f" width="%.1f" height="%.1f" fill="%s"/>`, x, y, width, height, color)
}

func (s *svg) line(x1, y1, x2, y2 float64, color string) {
	s.addf(`<line x1="%.1f" y1="%.1f" x2="%.1f" y2="%.1f" stroke="%s"/>`, x1, y1, x2, y2, color)
}

// drawText draws a line of text. anchor says whether its start, middle or end is at x.
func (s *svg) text(x, y float64, anchor, text string) {
	s.addf(`<text x="%.1f" y="%.1f" text-anchor="%s">%s</text>`, x, y, anchor, escape(text))
}

// drawTitle draws the heading of a chart.
func (s *svg) title(text string) {
	s.addf(`<text x="%d" y="22" font-size="14" font-weight="bold">%s</text>`, marginLeft, escape(text))
}

// drawVerticalText draws text that reads from bottom to top, centered on y.
func (s *svg) upright(x, y float64, text string) {
	s.addf(`<text transform="translate(%.1f %.1f) rotate(-90)" text-anchor="middle">%s</text>`, x, y, escape(text))
}

func escape(text string) string {
	var b bytes.Buffer
	_ = xml.EscapeText(&b, []byte(text)) // writes to a bytes.Buffer cannot fail
	return b.String()
}
