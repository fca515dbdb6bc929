package rowfile

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"
)

// readAll returns a line "key=value" for each row, and the reader's notes. The key field defaults to id.
func readAll(file string, o Options) (rows string, notes []string, err error) {
	if o.KeyFields == nil {
		o.KeyFields = []string{"id"}
	}
	text, err := OpenText(strings.NewReader(file), o.IsWindows1252)
	if err != nil {
		return "", nil, err
	}
	r, err := NewReader(text, o)
	var out strings.Builder
	for err == nil {
		var row Row
		if row, err = r.Next(); errors.Is(err, io.EOF) {
			return out.String(), r.Notes(), nil
		}
		out.WriteString(row.Key + "=" + row.Value + "\n")
	}
	return "", nil, err
}

func compress(text string) string {
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	_, _ = io.WriteString(w, text)
	w.Close()
	return out.String()
}

func TestSavedFormsGiveTheSameRows(t *testing.T) {
	const (
		zoe   = `{"id":"007","note":"","name":"Zoë, \"}\""}`
		bob   = `{"id":"8","note":"id","name":"<Bob>"}`
		table = "id,note,name\n007,,\"Zoë, \"\"}\"\"\"\n8,id,<Bob>\n"
	)
	separateBy := func(s string) string { return strings.NewReplacer("ë,", "ë,", ",", s).Replace(table) }
	for _, text := range []string{
		table, separateBy(";"), separateBy("\t"), separateBy("|"), separateBy(", "), "sep=;\n" + separateBy(";"),
		"The 5\" report\nCreated,today,\n\n" + table, "ID\n" + separateBy(";"), "[Report]\n" + table,
		strings.ReplaceAll(table, "\n", "\n,,\n \n\n"), strings.ReplaceAll(table, "\n", ",\n"),
		zoe + "\n\n" + bob + "\n", "[" + zoe + "," + bob + "]", strings.ReplaceAll("[\n"+zoe+",\n"+bob+"\n]\n", `":`, "\":\n  "),
	} {
		utf16, err := unicode.UTF16(unicode.BigEndian, unicode.UseBOM).NewEncoder().String(text)
		if err != nil {
			t.Fatal(err)
		}
		for _, file := range []string{
			text, byteOrderMark + text, utf16, compress(utf16), compress(text[:9]) + compress(text[9:]), strings.TrimSpace(text),
			strings.ReplaceAll(text, "\n", "\r\n"), strings.ReplaceAll(text, "\n", "\r"),
		} {
			if got, _, err := readAll(file, Options{}); err != nil || got != "007="+zoe+"\n8="+bob+"\n" {
				t.Errorf("%q: %s%v", file, got, err)
			}
		}
	}
}

func TestKeysAndValues(t *testing.T) {
	for _, c := range []struct {
		file    string
		options Options
		want    string
	}{
		{`{"id": 9007199254740993, "n": 1.10}`, Options{}, `9007199254740993={"id":9007199254740993,"n":1.10}`},
		{`{"_id":{"$oid":"a"},"v":"x\\"}`, Options{KeyFields: []string{"_id.$oid"}, ValueField: "v"}, `a=x\`},
		{`{"id":1, "\u0069d" : "\ud83d\ude00" , "\ud83d":"\ud83d", "v":{}}`, Options{ValueField: "v"}, `😀={}`},
		{`{"id":1,"v":[1, 2]}`, Options{ValueField: "v"}, `1=[1,2]`},
		{"a,b,v\n1 ,2, x ", Options{KeyFields: []string{"B", "a"}, KeyPrefix: "u/", ValueField: "v"}, "u/2:1= x "},
		{"id:v\n1:a\n1:b", Options{Separator: ':', ValueField: "v", AllowDuplicates: true}, "1=a\n1=b"},
		{"sorted by,id\nid,v\n1,a", Options{HeaderLine: 2}, `1={"id":"1","v":"a"}`},
		{"id\nen\nid", Options{ValueField: "id"}, "en=en\nid=id"},
	} {
		if got, _, err := readAll(c.file, c.options); err != nil || got != c.want+"\n" {
			t.Errorf("%q: %q, %v, want %q", c.file, got, err, c.want)
		}
	}
}

func TestJoinedKeysCannotCollide(t *testing.T) {
	o := Options{KeyFields: []string{"a", "b"}, ValueField: "a", AllowDuplicates: true}
	if got, _, err := readAll("a,b\neu,de:7", o); got != "eu:de:7=eu\n" {
		t.Errorf("%q, %v", got, err)
	}
	for _, file := range []string{"a,b\neu:de,7", "\n" + `{"a":"eu:de","b":7}`} {
		if _, _, err := readAll(file, o); err == nil || !strings.HasPrefix(err.Error(), `line 2: the key field "a" is "eu:de"`) {
			t.Errorf("%q: %v", file, err)
		}
	}
}

func TestAssumptionsAreReported(t *testing.T) {
	for file, want := range map[string]string{
		"Title\nid,v\n1,2": "on line 2", "id, v\n1, 2": "spaces", "id,v\n1,2\nTotal,2": "line 3",
		"Sorted by,id\nid,name\n1,Ann": "--header-line 2", "Sorted by,ID\n,\nid,name\n1,Ann": "--header-line 3",
	} {
		if _, notes, err := readAll(file, Options{}); len(notes) != 1 || !strings.Contains(notes[0], want) {
			t.Errorf("%q: %q, %v, want %s", file, notes, err, want)
		}
	}
}

func TestErrorsNameLineAndCause(t *testing.T) {
	for _, c := range [][2]string{
		{" \n", "the input is empty"},
		{"id,v\n", "the input has no rows"},
		{"REDIS0011\xfa", "the input is a Redis RDB file"},
		{"i\x00d\x00", "line 1: the input is not UTF-8"},
		{"Title\ncode;v\n1;2", `line 2: the column "id" is not among ["code", "v"]`},
		{"code,v\nen,1\nid,2\nfr,3", "line 1 looks like the header"},
		{"id,v,v\n1,2,3", `line 1: two columns are named "v"`},
		{"Title\n\nid,v\n1,\"a\nb\"\n2", "line 6: the header on line 3 has 2 columns, but this row has 1"},
		{"id,v\n1,2,5", "line 2: the header on line 1 has 2 columns, but this row has 3"},
		{"id,\n0,1", "line 2: column 2 has data but no name"},
		{"id,v\n1,\"a\n2,b\n", "line 2: the row has a missing or misplaced quote"},
		{"id,v\n1, \"a\"\n", "line 2: the row has a missing or misplaced quote"},
		{byteOrderMark + "id,v\n1,Zo\xeb", "line 2: the text is not UTF-8"},
		{"id,v\n1,\"" + strings.Repeat("a", 2*maxRowBytes+headBytes), "line 2: the row is larger than 16 MiB"},
		{"id,v\n1,Zo\xeb", "line 2: the text is not UTF-8"},
		{"id,v\n,a", `line 2: the key field "id" is empty`},
		{"id,v\n1,a\nid,v", "line 3: the row repeats the header"},
		{"id,v\n1,a\n\n1,b", `line 4: the key "1" already appears on line 2`},
		{"id\n" + strings.Repeat("k", 3000), "line 2: a key may have at most"},
		{"{\n\"id\":1}\n{\"id\":2\n{\"id\":3}", "line 3: invalid JSON"},
		{"{\"id\":1}\n{\"id\":2,\n\"v\":{},\n\"w\":x\n}", "on line 4"},
		{`{"id":1,"v":{"a":"}`, "line 1: the object has no closing brace"},
		{`{"id":"` + strings.Repeat("a", maxRowBytes) + `"}`, "line 1: the object is larger than 16 MiB"},
		{`{"id":{"$oid":"65a0"}}`, `line 1: the key field "id" is ` + "`" + `{"$oid":"65a0"}` + "`" +
			": make it a string or an integer, or choose another field; to use the nested field, give --key-field 'id.$oid'"},
		{`{"Item":{"name":{"S":"tea"},"id":{"S":"a1"}}}`, `line 1: the field "id" is not among ["Item"]: add it, or choose another field; ` +
			"to use the nested field, give --key-field Item.id.S"},
		{`[{"id":1},{"ID":2}]`, `line 1: object 2: the field "id" is not among ["ID"]`},
		{`{"rows":[{"id":1}]}`, `jq -c '."rows"[]'`},
		{`[["id"]]`, "line 1: found '[' instead of a JSON object"},
		{`{"id":1.0}`, "a string or an integer"},
		{`{"id":null}`, "a string or an integer"},
		{`{"id":"\ud83d"}`, "half of a surrogate pair"},
		{"{\"id\":\"\xeb\"}", "line 1: the text is not UTF-8"},
		{`{"type":"header","format":"starling-export"}`, "remove --key-field"},
	} {
		if _, _, err := readAll(c[0], Options{}); err == nil || !strings.Contains(err.Error(), c[1]) {
			t.Errorf("%.60q: %v, want %s", c[0], err, c[1])
		}
	}
}

func TestTruncationIsNoticed(t *testing.T) {
	for _, file := range []string{`[{"id":1},{"id":"2"}]`, compress("id,v\n1,a\n2,b\n")} {
		for n := range len(file) {
			if _, _, err := readAll(file[:n], Options{}); err == nil {
				t.Errorf("%q was accepted", file[:n])
			}
		}
	}
	// These files fail only after their format has been detected.
	for _, text := range []string{"id,v\n1,a", `{"id":1}`} {
		file := compress(text + strings.Repeat("\n", 2*headBytes))
		if _, _, err := readAll(file[:len(file)-1], Options{}); err == nil || !strings.Contains(err.Error(), "gzip data is truncated") {
			t.Errorf("%q: %v", text, err)
		}
	}
}
