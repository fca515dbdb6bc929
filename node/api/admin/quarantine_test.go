package admin

import "testing"

func FuzzCursor(f *testing.F) {
	f.Add("7/b/k")
	f.Add("0/b/%2F%00")
	f.Add("/b/k")
	f.Add("7/b/k?set/a%2F%3F")
	f.Fuzz(func(t *testing.T, text string) {
		p, err := parseCursor(text)
		if err != nil || text == "" { // the empty cursor selects the first page, and names no record
			return
		}
		if again, err := parseCursor(formatCursor(p)); err != nil || again != p {
			t.Errorf("%q is %+v, which is written %q and read %+v, %v", text, p, formatCursor(p), again, err)
		}
	})
}
