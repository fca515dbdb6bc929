package exportfile

import (
	"errors"
	"io"
	"reflect"
	"strings"
	"testing"
)

const (
	header = `{"type":"header","format":"starling-export","version":1,"bucket":"b"}` + "\n"
	milk   = `{"key":"k","type":"value","values":[{"data":"milk"}]}` + "\n"
	end    = `{"type":"end","lines":1}` + "\n"
)

func readAll(text string) (all []*Line, err error) {
	r, err := NewReader(strings.NewReader(text))
	for err == nil {
		var l *Line
		if l, _, err = r.Next(); err == nil {
			all = append(all, l)
		}
	}
	if errors.Is(err, io.EOF) {
		return all, nil
	}
	return nil, err
}

func TestEditedFiles(t *testing.T) {
	const file = header + milk + end
	want, err := readAll(file)
	if err != nil || len(want) != 1 || *want[0].Values[0].Data != "milk" {
		t.Fatal(want, err)
	}
	for _, text := range []string{
		"\ufeff" + file, strings.ReplaceAll(file, "\n", "\r\n"), "\n" + strings.ReplaceAll(file, "\n", "\n \t\n"), strings.TrimSpace(file),
		header + milk + `{"type":"end"}`,
	} {
		if got, err := readAll(text); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q: %v, %v", text, got, err)
		}
	}
}

func TestEveryTruncationIsNoticed(t *testing.T) {
	file := strings.TrimSpace(header + milk + end)
	for n := range len(file) {
		if _, err := readAll(file[:n]); err == nil {
			t.Errorf("%q was accepted", file[:n])
		}
	}
}

func TestBadFiles(t *testing.T) {
	for text, want := range map[string]string{
		strings.Replace(header, `1`, `"1"`, 1):           "line 1: the version is missing or not an integer",
		milk + end:                                       "line 1: the header is missing",
		header + end:                                     "line 2: the export had 1 lines of data, but the input has 0",
		header + milk + milk + end:                       `line 3: "part" is 0, but should be 1`,
		header + milk + end + header:                     "line 4: unexpected text after the end",
		header + `{"type":"end","line":0}`:               `line 2: unknown field "line"`,
		strings.Replace(header, `1`, `2,"codec":"x"`, 1): "line 1: the format has version 2",
	} {
		if _, err := readAll(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v, want %s", text, err, want)
		}
	}
}

func TestBadLines(t *testing.T) {
	for fields, want := range map[string]string{
		`"type":"value","values":[{"data":"x","ttl":5}]`:               `unknown field "ttl"`,
		`"type":"value","values":[{}]`:                                 `no "data"`,
		`"type":"value","values":[{"data":"` + "\xe9" + `"}]`:          "not UTF-8",
		`"type":"value","values":[{"data":"\ud83d"}]`:                  `\ud83d is half of a surrogate pair`,
		`"type":"set","members":["\ud83d\ude00 \ude00 and more"]`:      `\ude00 is half of a surrogate pair`,
		`"type":"value","values":[{"data":"x","d\u0061ta":"y"}]`:       `"data" appears twice`,
		`"type":"value","values":[{"data":"x","data":"y"}]`:            `"data" appears twice`,
		`"type":"value","values":[{"data":"x","expires":"tomorrow"}]`:  "RFC 3339",
		`"type":"value","values":[{"data":"x","meta":{"A b":"c"}}]`:    "metadata name",
		`"type":"value","values":[{"data":"x","meta":{"a":"b\r\nc"}}]`: "line breaks",
		`"type":"value","values":[{"data":"x"}],"members":["a"]`:       `"members" does not belong`,
		`"type":"set","members":["a","a"]`:                             "appears twice",
		`"type":"set","members":[""]`:                                  "empty",
		`"type":"set","members":["a"],"part":1`:                        `"part" is 1, but should be 0`,
		`"type":"set","members":["a"]} {"key":"k"`:                     "one object on each line",
		`"type":"zset","scores":[{"item":"a"}]`:                        `"score"`,
		`"type":"list","list":{"index":1,"elements":["a"]}`:            "earlier lines",
		`"type":"list"`:                                       `"list" is missing`,
		`"type":"SET","members":["a"]`:                        "unknown type",
		`"type":"group","group":{"name":"g"}`:                 "after its stream",
		`"type":"stream","stream":{"last_id":"1"}`:            "not a stream ID",
		`"type":"stream","stream":{"entries":[{"id":"1-1"}]}`: "last_id",
	} {
		_, err := readAll(header + "\n" + `{"key":"k",` + fields + "}\n" + end)
		if err == nil || !strings.HasPrefix(err.Error(), "line 3: ") || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %s", fields, err, want)
		}
	}
}

func TestPartsThatDoNotFitTogether(t *testing.T) {
	const list = `{"key":"k","type":"list","list":{"elements":["a"]}}` + "\n"
	for lines, want := range map[string]string{
		milk + `{"key":"k","type":"value","part":1,"index":2,"values":[{"data":"b"}]}`:  `line 3: "index" is 2, but should be 1`,
		milk + `{"key":"k","type":"set","part":1,"index":1,"members":["b"]}`:            `line 3: invalid "index"`,
		list + `{"key":"k","type":"list","part":1,"list":{"index":2,"elements":["b"]}}`: `line 3: "index" is 2, but should be 1`,
		milk + `{"key":"k","type":"list","part":1,"list":{"elements":["b"]}}`:           "line 3: a line of type list cannot follow",
		list + `{"key":"k","type":"group","part":1,"group":{"name":"g"}}`:               "line 3: a line of type group cannot follow",
	} {
		if _, err := readAll(header + lines); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %s", lines, err, want)
		}
	}
}

// MaxLineBytes relies on this bound.
func TestDataGrowsByAtMostHalf(t *testing.T) {
	for _, unit := range []string{"\x00", `"`, "\u2028", "\xff", "<", `{"a":10}`} {
		d := Data(strings.Repeat(unit, 1000))
		for _, l := range []Line{
			{Type: TypeValue, Values: []Value{{Data: &d}}},
			{Type: TypeSet, Members: []Data{d + "a"}},
			{Type: TypeHash, Fields: map[string]Data{"a": d}},
			{Type: TypeHash, Fields: map[string]Data{EncodeFieldName(string(d) + "a"): ""}},
			{Type: TypeList, List: &List{Elements: []Data{d}}},
			{Type: TypeStream, Stream: &Stream{LastID: ID{1, 1}, Entries: []Entry{{ID{1, 1}, []Data{"a", d}}}}},
		} {
			l.Key = "k"
			b, err := Encode(l)
			if err != nil || len(b) > len(d)*3/2+200 {
				t.Errorf("a %s with %d bytes of %q takes %d bytes: %v", l.Type, len(d), unit, len(b), err)
			}
			if got, err := ParseLine(b); err != nil || !reflect.DeepEqual(*got, l) {
				t.Errorf("a %s with %q does not survive a round trip: %v", l.Type, unit, err)
			}
		}
	}
}

// Quotes, brackets and backslashes inside strings, and names that repeat in different objects, are valid.
func TestValidEscapes(t *testing.T) {
	l, err := ParseLine([]byte(`{"key":"key","type":"hash","fields":{"key":"\ud83d\ude00","a\"{":"\\ud83d","b" : "\":"}}`))
	if err != nil || l.Fields["key"] != "😀" || l.Fields[`a"{`] != `\ud83d` {
		t.Fatal(l, err)
	}
}
