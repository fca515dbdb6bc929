package cli

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/api/schema"
)

func compressText(text string) string {
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	_, _ = io.WriteString(w, text)
	w.Close()
	return out.String()
}

// testRows imports more rows and more bytes than one request holds.
func (n *exportNode) testRows(t *testing.T) {
	var table, want strings.Builder
	table.WriteString("Users\n\nid;name\n")
	for i := range schema.MaxImportLines + 20 {
		name := "Zoë"
		if i == 10 {
			name = strings.Repeat(name, 100_000)
		}
		fmt.Fprintf(&table, "%04d;%s\n", i, name)
		fmt.Fprintf(&want, `{"key":"%04d","type":"value","values":[{"data":"{\"id\":\"%04[1]d\",\"name\":\"%s\"}",`+
			`"content_type":"application/json"}]}`+"\n", i, name)
	}
	path := filepath.Join(writeFiles(t, map[string]string{"users.csv.gz": compressText(table.String())}), "users.csv.gz")
	r := n.run("", "import", path, "--key-field=id")
	if !strings.Contains(r.out, "into users: 520,") || !strings.Contains(r.out, "the header is on line 3") {
		t.Errorf("%+v", r)
	}
	if got := n.mustRun(t, "", "export", "users"); !strings.Contains(got, want.String()) {
		t.Errorf("the bucket holds %.500s", got)
	}

	n.mustRun(t, "a\t1\t\"5 \x80\"\nb\t2", "import", "-", "--bucket=prices", "--key-field=k", "--value-field=v",
		"--encoding=Windows-1252", "--quoting=none", "--columns=k,v", "--row-names", "--allow-short-rows")
	if got := n.mustRun(t, "", "export", "prices"); !strings.Contains(got, `"data":"\"5 €\""`) || !strings.Contains(got, `"key":"2"`) {
		t.Errorf("the bucket holds %s", got)
	}

	n.mustRun(t, "", "bucket", "set", "visits", "--ttl=48h")
	n.mustRun(t, `[{"k":1,"v":"old"},{"k":1,"v":"new"}]`,
		"import", "-", "--bucket=visits", "--key-field=k", "--value-field=v", "--allow-duplicates")
	n.mustRun(t, compressText(n.mustRun(t, "", "export", "visits")), "import", "-", "--bucket=visits2")
	got := n.mustRun(t, "", "export", "visits2")
	if !strings.Contains(got, `[{"data":"new","content_type":"text/plain; charset=utf-8","expires":`) {
		t.Errorf("want the last row with the bucket's TTL, got %s", got)
	}
}

func (n *exportNode) testInvalidRows(t *testing.T) {
	n.mustRun(t, "", "bucket", "set", "small", "--max-value=1024")
	dir := writeFiles(t, map[string]string{
		"small.csv":  "id,v\n" + strings.Repeat("1,a\n", 2*schema.MaxImportLines) + "2\n",
		"small.json": "\n\n\n" + `[{"id":1},{"id":2,"v":"` + strings.Repeat("x", 2000) + `"}]`,
	})
	for _, c := range [][2]string{
		{"small.csv", "add --key-field"},
		{"small.csv --value-field=v", "--key-field is missing"},
		{"small.csv --key-field=id --separator=ab", "one character"},
		{"small.csv --key-field=id", `nothing was imported: line 3: the key "1" already appears on line 2`},
		{"small.csv --key-field=id --allow-duplicates", "nothing was imported: line 1002:"},
		{"small.json --key-field=id", `line 4: a value has 2015 bytes, but the limit is 1024 (key "2")`},
		{"small.csv --key-field=id --quoting=single", "use csv, backslash or none"},
		{"small.csv --key-field=id --encoding=koi8-r", "use utf-8 or windows-1252"},
		{". --key-field=id", "not a file"},
	} {
		args := strings.Fields("import " + c[0])
		args[1] = filepath.Join(dir, args[1])
		if r := n.run("", args...); r.code != base.ExitUsage || !strings.Contains(r.err, c[1]) {
			t.Errorf("%s: %+v, want %s", c[0], r, c[1])
		}
	}
	if got := n.mustRun(t, "", "export", "small"); !strings.Contains(got, `"lines":0`) {
		t.Errorf("a refused import wrote %s", got)
	}
}
