package picture

import (
	"bytes"
	"encoding/xml"
	"fmt"
)

const (
	ink  = "#333333"
	pale = "#e4e4e4"
	wide = 1.8 // pixels, of a curve
)

// palette has the colours of curves and bars. Curves beyond it are dashed.
var palette = []string{
	"#2f6fb0", "#e8743b", "#3c9d5a", "#c9433f", "#8461b5", "#d6a41f", "#2a9d9b", "#d4679f", "#7a5c45", "#8a8f98",
}

func colorOf(i int) string { return palette[i%len(palette)] }

// svg is a picture that is being drawn. Its unit is the pixel, from the top left.
type svg struct{ bytes.Buffer }

// newSVG begins a picture of rows of charts.
func newSVG(rows, columns int) *svg { return newSheet(columns*chartWidth, rows*chartHeight) }

func newSheet(width, height int) *svg {
	s := new(svg)
	s.addf(`<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %d %d" `+
		`font-family="Helvetica, Arial, 'Liberation Sans', sans-serif" font-size="12" fill="%s">`, width, height, width, height, ink)
	s.rect(0, 0, float64(width), float64(height), "#ffffff")
	return s
}

func (s *svg) addf(format string, args ...any) {
	_, _ = fmt.Fprintf(s, format+"\n", args...) // a buffer takes everything
}

// place draws in the room of one chart.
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

// text writes a line whose start, middle or end is at x.
func (s *svg) text(x, y float64, anchor, text string) {
	s.addf(`<text x="%.1f" y="%.1f" text-anchor="%s">%s</text>`, x, y, anchor, escape(text))
}

// title writes the heading of a chart.
func (s *svg) title(text string) {
	s.addf(`<text x="%d" y="22" font-size="14" font-weight="bold">%s</text>`, marginLeft, escape(text))
}

// upright writes a line from the bottom to the top, its middle at y.
func (s *svg) upright(x, y float64, text string) {
	s.addf(`<text transform="translate(%.1f %.1f) rotate(-90)" text-anchor="middle">%s</text>`, x, y, escape(text))
}

func escape(text string) string {
	var b bytes.Buffer
	_ = xml.EscapeText(&b, []byte(text)) // a buffer takes everything
	return b.String()
}
