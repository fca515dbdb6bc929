// Package console embeds the web console: HTML, a style sheet and JavaScript modules, which are served
// without a build step. The console displays data from the routes of the admin port. See DESIGN.md.
package console

import (
	"embed"
	"path"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"
)

// Path is the URL prefix of all console files. The main page is also served at "/".
const Path = "/console/"

// Policy is the console's Content-Security-Policy header. It forbids resources from other origins, scripts
// other than the console's modules, and embedding in a frame.
const Policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

//go:embed page
var page embed.FS

// File is one static file of the console.
type File struct {
	Type string // value of the Content-Type header
	ETag string
	Body []byte // shared; callers must not modify it
}

var contentTypes = map[string]string{
	".html": "text/html; charset=utf-8",
	".css":  "text/css; charset=utf-8",
	".js":   "text/javascript; charset=utf-8",
	".svg":  "image/svg+xml",
}

var files = loadFiles()

func loadFiles() map[string]File {
	all := make(map[string]File)
	entries, err := page.ReadDir("page")
	if err != nil {
		panic(err) // cannot happen, because the files are embedded in the binary
	}
	for _, e := range entries {
		body, err := page.ReadFile("page/" + e.Name())
		if err != nil {
			panic(err)
		}
		all[e.Name()] = File{contentTypes[path.Ext(e.Name())], strconv.FormatUint(xxhash.Sum64(body), 16), body}
	}
	return all
}

// Find returns the file for a request path, and reports whether there is one.
func Find(target string) (File, bool) {
	name := strings.TrimPrefix(target, Path)
	if target == "/" || name == "" {
		name = "index.html"
	}
	f, ok := files[name]
	return f, ok
}
