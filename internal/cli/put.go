package cli

import (
	"context"
	"io"
	"mime"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

type PutCmd struct {
	ClusterFlags
	OutputFlags
	writeFlags

	Key       KeyArg            `arg:"" help:"BUCKET/KEY."`
	Value     RawText           `arg:"" optional:"" help:"The value, or - to read it from standard input."`
	File      RawText           `placeholder:"FILE" help:"Store the content of FILE."`
	Type      string            `placeholder:"TYPE" help:"Content type; by default a guess from name and content."`
	Meta      map[string]string `placeholder:"NAME=VALUE" help:"Metadata to keep with the value."`
	Blind     bool              `help:"Do not read first: the value becomes a sibling of what is there."`
	Overwrite bool              `help:"Replace whatever is there, read or not."`
	Exclusive bool              `help:"Only where no value is: of several at once one succeeds."`
	TTL       time.Duration     `name:"ttl" placeholder:"TIME" help:"Stop showing the value after this time: seconds, or as 36h."`
}

// Help is the detail below the flags.
func (*PutCmd) Help() string {
	return `Without --context, --blind or --overwrite it reads the key first and
replaces what it finds, siblings too. The new value has only the metadata and
the TTL that you give.

Examples:
  starling put carts/ann milk
  echo milk | starling put carts/ann - --w all
  starling put pictures/cat --file cat.png --n 5 --w 2
  starling put sessions/ann token --ttl 30m
  starling put locks/report n1 --exclusive --ttl 1m`
}

// WriteResult is what a write prints as JSON.
type WriteResult struct {
	Bucket   string `json:"bucket"`
	Key      string `json:"key"` // percent-encoded, as in the path of a request
	Bytes    int    `json:"bytes,omitempty"`
	WriteID  string `json:"write_id"`
	Siblings int    `json:"siblings"`
	Context  string `json:"context"`
	ETag     string `json:"etag,omitempty"`
}

// Run stores the value.
func (c *PutCmd) Run(ctx context.Context, env *Env) error {
	data, err := c.readValue(env)
	if err != nil {
		return err
	}
	write, err := c.writeOptions()
	if err != nil {
		return err
	}
	write.Blind, write.Overwrite, write.Exclusive, write.TTL = c.Blind, c.Overwrite, c.Exclusive, c.TTL
	cl, err := c.NewClient(ctx, nil)
	if err != nil {
		return err
	}
	defer cl.Close()
	v := client.Value{Data: data, ContentType: c.Type, Meta: c.Meta}
	if v.ContentType == "" {
		v.ContentType = guessContentType(string(c.File), data)
	}
	key := kv.Key(c.Key)
	done, err := cl.Put(ctx, key, v, write)
	if err != nil {
		return err
	}
	warnAboutSiblings(env.Stderr, key, done)
	return c.Print(env.Stdout, newWriteResult(key, len(data), done), func(p *Page) {
		p.Linef("stored %s, %s", key, humanize.IBytes(uint64(len(data))))
	})
}

func (c *PutCmd) readValue(env *Env) ([]byte, error) {
	switch {
	case (c.Value == nil) == (c.File == nil):
		return nil, Usagef("give the value once: as an argument, as - for standard input, or with --file")
	case c.File != nil:
		return os.ReadFile(string(c.File))
	case string(c.Value) == "-":
		return io.ReadAll(env.Stdin)
	}
	return c.Value, nil
}

// guessContentType is the type that the name of a file stands for on this system, or
// what its bytes look like.
func guessContentType(name string, data []byte) string {
	if t := mime.TypeByExtension(filepath.Ext(name)); t != "" {
		return t
	}
	return http.DetectContentType(data)
}

func newWriteResult(key kv.Key, size int, d client.Written) WriteResult {
	return WriteResult{
		Bucket: key.Bucket, Key: client.Escape(key.Name), Bytes: size,
		WriteID: d.WriteID.String(), Siblings: d.Siblings, Context: d.Context, ETag: d.ETag,
	}
}

func warnAboutSiblings(w io.Writer, key kv.Key, d client.Written) {
	if d.Siblings > 1 {
		Printf(w, "%s has %d values now, because somebody else wrote too: starling get %s shows them\n", key, d.Siblings, QuoteKey(key))
	}
}
