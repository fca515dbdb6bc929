package rowfile

import (
	"encoding/csv"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
)

const films = "id\tv\tyear\n1\t\"Cut\t1940\n2\tb\t1941\n3\t12\"\t1942\n"

func TestFilesOfCommonPrograms(t *testing.T) {
	onlyV := Options{ValueField: "v"}
	for _, c := range []struct {
		file       string
		options    Options
		want, note string
	}{
		{",id\n0,1\n", Options{}, `1={"column1":"0","id":"1"}`, "column1"},
		{",id\n,1\n", Options{}, `1={"id":"1"}`, ""},
		{",,id,column1\na,b,1,c\n", Options{}, `1={"column1_":"a","column2":"b","id":"1","column1":"c"}`, "column2"},
		{"\"\";\"v\"\n\"Fiat\";1,5\n", Options{KeyFields: []string{"column1"}, ValueField: "v"}, "Fiat=1,5", ""},
		{"u\tv\nFiat\t1\t2\n", Options{KeyFields: []string{"column1"}, ValueField: "v", HasRowNames: true}, "Fiat=2", ""},
		{"id\tv\n1\t27\"\n2\tthe \"A\" b\n3\t{\"a\": \"\"}\n", onlyV, "1=27\"\n2=the \"A\" b\n3={\"a\": \"\"}", ""},
		{"id\t5\"\n1\ta\n", Options{}, `1={"id":"1","5\"":"a"}`, ""},
		{"5\" disks, by, id\nid,v\n1,a\n", onlyV, "1=a", "header is on line 2"},
		{"\"id\"\t\"v\"\n1\t\"a\"\n2\t\"b\tc\nd\"\n", onlyV, "1=a\n2=b\tc\nd", ""},
		{"\"id\", \"v\"\n1, \"a, b\"\n", onlyV, "1=a, b", "padded"},
		{"id,v\r1,\"a\rb\nc\r\nd\"\r2,e\n3,f\r", onlyV, "1=a\rb\nc\r\nd\n2=e\n3=f", ""},
		{"id,v\n1,a\rb\n2,27\"\n3,\"c,d\"\n", onlyV, "1=a\rb\n2=27\"\n3=c,d", ""},
		{"id,v\n1," + `C:\\a\n`, onlyV, `1=C:\\a\n`, ""},
		{"id,v\n1,\"" + strings.Repeat(",", maxCells) + `"`, onlyV, "1=" + strings.Repeat(",", maxCells), ""},
		{"id\tv\n1\t\"a\t\"\"\"\n", onlyV, "1=a\t\"", ""},
		{"id\tv\n1\t\"a\n\nb\"\n", onlyV, "1=a\n\nb", ""},
		{"id\tv\n1\t\"a\n\"\"b\"\"\"\n2\t\"c\td\"\n", onlyV, "1=a\n\"b\"\n2=c\td", ""},
		{"id,v\n1,\"a\",\n2,b,\"\"\n", onlyV, "1=a\n2=b", ""},
		{strings.ReplaceAll(films, "\t", ","), onlyV, "1=Cut,1940\n2,b,1941\n3,12", "line 2 begins a quoted cell"},
		{films, Options{ValueField: "v", Quoting: QuotingNone}, "1=\"Cut\n2=b\n3=12\"", ""},
		{films, Options{ValueField: "year", Quoting: QuotingCSV}, "1=1942", ""},
		{"id,\"a\r\nb\"\r\n1,\"c,\r\nd\"\r\n", Options{}, `1={"id":"1","a\nb":"c,\r\nd"}`, ""},
		{"id,u,v\n1,a,b\n2,c\n", onlyV, "1=b\n2=", "1 in all, first on line 3"},
		{`{"v":{"id":[1,{}]}, "id":1, "w":[",",":"], "\u0069d" : 2 }`, onlyV, `2={"id":[1,{}]}`, ""},
	} {
		got, notes, err := readAll(c.file, c.options)
		if err != nil || got != c.want+"\n" || (c.note == "") != (notes == nil) || !strings.Contains(fmt.Sprint(notes), c.note) {
			t.Errorf("%q: %q, %q, %v, want %q, %q", c.file, got, notes, err, c.want, c.note)
		}
	}
}

func TestErrorsNameTheFlagThatSettlesThem(t *testing.T) {
	for _, c := range []struct {
		file    string
		line    int
		flag    string
		options Options
		want    string
	}{
		{"id\tv\n1\t\"a\"\n2\t5\"\n", 2, "--quoting none", Options{Quoting: QuotingNone}, "1=\"a\"\n2=5\""},
		{"id\tv\n1\t5\"\n2\t\"a\"\n", 3, "--quoting csv", Options{Quoting: QuotingCSV}, "1=5\"\n2=a"},
		{"id\tv\n1\t\"a\n2\tb\n", 2, "--quoting none", Options{Quoting: QuotingNone}, "1=\"a\n2=b"},
		{"id\tv\n1\t\"a\n2\t5\"\n", 2, "--quoting none", Options{Quoting: QuotingNone}, "1=\"a\n2=5\""},
		{"id\tu\tv\n1\t\"\t\"\n", 2, "--quoting none", Options{Quoting: QuotingNone}, `1="`},
		{"id\tv\n1\t\"A\" b\n", 2, "--quoting none", Options{Quoting: QuotingNone}, `1="A" b`},
		{"id,v\n1," + `27\"`, 2, "--quoting backslash", Options{Quoting: QuotingBackslash}, `1=27"`},
		{"id,v\n1," + `27\"`, 2, "--quoting csv", Options{Quoting: QuotingCSV}, `1=27\"`},
		{"id\tv\n1\t" + `"a \"b\""`, 2, "--quoting backslash", Options{Quoting: QuotingBackslash}, `1=a "b"`},
		{"\"id\"\t\"v\"\n\"1\"\t7\t\"a\"\n", 2, "--row-names", Options{HasRowNames: true}, "7=a"},
		{"\"id\"\t\"v\"\n\"1\"\t7\t\"\"\n", 2, "--row-names", Options{HasRowNames: true}, "7="},
		{"id\tv\n1\t\"a\n\n2\t5\"\n", 2, "--quoting none", Options{Quoting: QuotingNone}, "1=\"a\n2=5\""},
		{"id\tv\tu\n1\t\"a\tx\n2\tb\n3\t5\"\tx\n", 2, "--quoting none", Options{Quoting: QuotingNone}, "1=\"a\n2=b\n3=5\""},
		{"id\tv\n1\t\"a\n2\t\"\"\n3\t5\"\n", 2, "--quoting none", Options{Quoting: QuotingNone}, "1=\"a\n2=\"\"\n3=5\""},
		{"1\ta\n2\tb\n", 1, "--columns", Options{Columns: []string{"id", "v"}}, "1=a\n2=b"},
		{"id,v,v\n1,a,b\n", 1, "--columns", Options{Columns: []string{"id", "u", "v"}, HeaderLine: 1}, "1=b"},
		{"id,v\n1\n", 2, "--allow-short-rows", Options{AllowShortRows: true}, "1="},
		{"id,v,w\n1,a", 2, "--allow-short-rows", Options{AllowShortRows: true}, "1=a"},
		{"id;v\n\xeb;\x80\n", 2, "--encoding windows-1252", Options{IsWindows1252: true}, "ë=€"},
	} {
		_, _, err := readAll(c.file, Options{})
		if err == nil || !strings.HasPrefix(err.Error(), fmt.Sprintf("line %d: ", c.line)) || !strings.Contains(err.Error(), c.flag) {
			t.Errorf("%q: %v, want line %d and %s", c.file, err, c.line, c.flag)
		}
		c.options.ValueField = "v"
		if got, _, err := readAll(c.file, c.options); err != nil || got != c.want+"\n" {
			t.Errorf("%q with %s: %q, %v, want %q", c.file, c.flag, got, err, c.want)
		}
	}
}

func TestWrongEncodingIsRefused(t *testing.T) {
	for _, file := range []string{"id\nZoë", "id\n\x81", "id,v\n1," + strings.Repeat("ë", headBytes)} {
		if _, _, err := readAll(file, Options{IsWindows1252: true}); err == nil || !strings.Contains(err.Error(), "remove --encoding") {
			t.Errorf("%.20q: %v", file, err)
		}
	}
}

func TestByteOrderMarkOverridesEncoding(t *testing.T) {
	if got, _, err := readAll("\xff\xfei\x00d\x00\n\x00\xeb\x00", Options{IsWindows1252: true, ValueField: "id"}); got != "ë=ë\n" {
		t.Errorf("%q, %v", got, err)
	}
}

func TestCellsAreStoredAsWritten(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	escaper := strings.NewReplacer(`\`, `\\`, `"`, `\"`)
	for i := range 600 {
		separator := []rune(",\t§")[i%3]
		parts := []string{string(separator), `"`, "q", " ", "\n", "\r", `\`}
		var standard, escaped, want strings.Builder
		w := csv.NewWriter(&standard)
		w.Comma = separator
		for _, id := range []string{"id", "1", "2", "3"} {
			cell := "v"
			if id != "id" {
				var text strings.Builder
				for range random.IntN(8) {
					text.WriteString(parts[random.IntN(len(parts))])
				}
				cell = text.String()
				want.WriteString(id + "=" + cell + "\n")
			}
			_ = w.Write([]string{id, cell})
			if cell = escaper.Replace(cell); strings.ContainsAny(cell, "\r\n"+string(separator)) {
				cell = `"` + cell + `"`
			}
			escaped.WriteString(id + string(separator) + cell + "\r\n")
		}
		w.Flush()
		for quoting, file := range map[Quoting]string{QuotingCSV: standard.String(), QuotingBackslash: escaped.String()} {
			if got, _, err := readAll(file, Options{Separator: separator, Quoting: quoting, ValueField: "v"}); got != want.String() {
				t.Fatalf("%q with --quoting %s: %q, %v, want %q", file, quoting, got, err, &want)
			}
		}
	}
}

func TestOtherEscapesAreRefused(t *testing.T) {
	for _, c := range []struct {
		row, want   string
		hasRowNames bool
	}{
		{`1,"C:\data"`, `\data`, false},
		{`1,\N`, `\N`, false},
		{`1,a\q`, `\q`, false},
		{`1,a\`, "is ambiguous", false},
		{`1,"a""b"`, "use --quoting csv", false},
		{`"x",1,"\\d"`, "qmethod", true},
	} {
		_, _, err := readAll("id,v\n"+c.row, Options{Quoting: QuotingBackslash, HasRowNames: c.hasRowNames})
		if err == nil || !strings.HasPrefix(err.Error(), "line 2: ") || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, want %s", c.row, err, c.want)
		}
	}
}

func TestCSVSpectrum(t *testing.T) {
	paths, _ := filepath.Glob("testdata/csv-spectrum/*.csv")
	if len(paths) != 12 {
		t.Fatalf("found %d files", len(paths))
	}
	for _, path := range paths {
		file, _ := os.ReadFile(path)
		expected, _ := os.ReadFile(strings.TrimSuffix(path, "csv") + "json")
		var got, want []map[string]string
		if err := json.Unmarshal(expected, &want); err != nil {
			t.Fatal(path, err)
		}
		field, _, _ := strings.Cut(string(file), ",")
		r, err := NewReader(strings.NewReader(string(file)), Options{KeyFields: []string{field}})
		for err == nil {
			var row Row
			if row, err = r.Next(); err == nil {
				got = append(got, nil)
				err = json.Unmarshal([]byte(row.Value), &got[len(got)-1])
			}
		}
		if !slices.EqualFunc(got, want, maps.Equal) {
			t.Errorf("%s: %q, %v, want %q", path, got, err, want)
		}
	}
}

func TestMemoryDoesNotDependOnTheNumberOfCells(t *testing.T) {
	var fields strings.Builder
	for i := range 200_000 {
		fmt.Fprintf(&fields, `"%x":0,`, i)
	}
	for _, file := range []string{"id,v\n1" + strings.Repeat(",", 2<<20) + "x\n", "\n{" + fields.String() + `"v":0}`} {
		r, err := NewReader(strings.NewReader(file), Options{KeyFields: []string{"id"}})
		if err != nil {
			t.Fatal(err)
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err = r.Next()
		runtime.ReadMemStats(&after)
		if used := int(after.TotalAlloc - before.TotalAlloc); err == nil || !strings.HasPrefix(err.Error(), "line 2:") || used > 8*len(file) {
			t.Errorf("%.20q: %v, after allocating %d bytes for %d", file, err, used, len(file))
		}
	}
}
