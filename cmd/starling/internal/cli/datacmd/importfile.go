package datacmd

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/exportcmd"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/rowfile"
)

// rowImportFlags are the flags of import that apply only to CSV, JSON Lines and JSON arrays.
type rowImportFlags struct {
	KeyField        []string     `placeholder:"NAME" sep:"none" help:"Column or field with the key. Repeat it to join several with colons."`
	KeyPrefix       base.RawText `placeholder:"TEXT" help:"Text to put before each key."`
	ValueField      string       `placeholder:"NAME" help:"Store only this column or field. Default: the whole row, as JSON."`
	Separator       string       `placeholder:"CHAR" help:"CSV separator. Default: detect a comma, semicolon, tab or vertical bar."`
	HeaderLine      int          `placeholder:"N" help:"Line with the CSV column names. Default: the first that names the key field."`
	AllowDuplicates bool         `help:"If several rows have the same key, keep the last instead of failing."`

	Encoding       string   `placeholder:"NAME" help:"utf-8 or windows-1252. Default: UTF-8, or UTF-16 with a byte order mark."`
	Quoting        string   `placeholder:"STYLE" help:"CSV quoting: csv, backslash, or none if quotes are text. Default: csv, unless unsure."`
	Columns        []string `placeholder:"NAME" help:"Column names for CSV without a header. With --header-line, they replace that line."`
	RowNames       bool     `help:"The CSV header omits the first column, as with write.table in R."`
	AllowShortRows bool     `help:"Fill any short CSV row with empty cells, even if it looks like a footer or is cut off."`
}

func (f rowImportFlags) isGiven() bool {
	return len(f.KeyField) > 0 || len(f.KeyPrefix) > 0 || f.ValueField != "" || f.Separator != "" || f.HeaderLine != 0 || f.AllowDuplicates ||
		f.Encoding != "" || f.Quoting != "" || len(f.Columns) > 0 || f.RowNames || f.AllowShortRows
}

func (f rowImportFlags) buildOptions(path string) (*rowfile.Options, error) {
	if len(f.KeyField) == 0 || slices.Contains(f.KeyField, "") {
		return nil, base.Usagef("--key-field is missing or empty: name the column or field that holds each row's key")
	}
	o := &rowfile.Options{
		FileName: path, KeyFields: f.KeyField, KeyPrefix: string(f.KeyPrefix), ValueField: f.ValueField, HeaderLine: f.HeaderLine,
		AllowDuplicates: f.AllowDuplicates, Quoting: rowfile.Quoting(f.Quoting), Columns: f.Columns, HasRowNames: f.RowNames,
		AllowShortRows: f.AllowShortRows,
	}
	switch o.Quoting {
	case rowfile.QuotingDefault, rowfile.QuotingCSV, rowfile.QuotingBackslash, rowfile.QuotingNone:
	default:
		return nil, base.Usagef("--quoting %q: use csv, backslash or none", f.Quoting)
	}
	switch strings.ToLower(f.Encoding) {
	case "", "utf-8", "utf8":
	case "windows-1252", "cp1252":
		o.IsWindows1252 = true
	default:
		return nil, base.Usagef("--encoding %q: use utf-8 or windows-1252, which also reads Latin-1, or convert the file with iconv", f.Encoding)
	}
	switch {
	case f.Separator == "tab", f.Separator == `\t`:
		o.Separator = '\t'
	case utf8.RuneCountInString(f.Separator) > 1, strings.ContainsAny(f.Separator, "\"\r\n\ufffd"):
		return nil, base.Usagef("--separator %q: give the word tab, or one character other than a quote or a line break", f.Separator)
	case f.Separator != "":
		o.Separator, _ = utf8.DecodeRuneInString(f.Separator)
	}
	return o, nil
}

// isFile reports whether the argument of starling import names standard input or a file, and not a directory.
func isFile(path string) bool {
	info, err := os.Stat(path)
	return path == "-" || (err == nil && !info.IsDir())
}

// importOneFile imports a file of rows, or a file from starling export.
func (c *ImportCmd) importOneFile(ctx context.Context, env *base.Env) (err error) {
	const defaultParallel = 32
	if c.Keep || c.Parallel != defaultParallel || c.N != 0 || c.W != "" || c.Sync != nil || c.Timeout != 0 {
		return base.Usagef("--keep, --parallel, --n, --w, --sync and --timeout do not apply to an export, CSV or JSON: remove them, " +
			"and use --bucket to import into a bucket with other keys or properties")
	}
	job := exportcmd.Import{
		ClusterFlags: c.ClusterFlags, OutputFlags: c.OutputFlags, Path: string(c.Dir), Bucket: c.Bucket, NonAtomic: c.NonAtomic,
	}
	if c.Rows.isGiven() {
		if job.Rows, err = c.Rows.buildOptions(job.Path); err != nil {
			return err
		}
		if job.Bucket == "" {
			if job.Bucket, err = deriveBucket(job.Path); err != nil {
				return err
			}
		}
	}
	return job.Run(ctx, env)
}

// deriveBucket names a bucket after a file: users for users.csv.gz. It requires an extension, because names
// such as - and /dev/fd/63 say nothing about the data.
func deriveBucket(path string) (string, error) {
	name := filepath.Base(path)
	if filepath.Ext(name) == "" {
		return "", base.Usagef("the input has no file name like users.csv to name the bucket after: add --bucket")
	}
	if strings.EqualFold(filepath.Ext(name), ".gz") {
		name = strings.TrimSuffix(name, filepath.Ext(name))
	}
	name = strings.TrimSuffix(name, filepath.Ext(name))
	if name != bucketFor(name) { // replacing characters could send two files to the same bucket
		return "", base.Usagef("%q is not a valid bucket name: add --bucket", name)
	}
	return name, nil
}
