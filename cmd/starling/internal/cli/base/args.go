package base

import (
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"strings"
	"time"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/base/duration"
	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/kv"
)

// RawText is an argument or flag value that keeps the exact bytes that were typed. A plain string would not,
// because kong passes strings through JSON, which replaces invalid UTF-8. A nil RawText means that the value
// was not given.
type RawText []byte

// Decode implements [kong.MapperValue].
func (r *RawText) Decode(ctx *kong.DecodeContext) error {
	token, err := ctx.Scan.PopValue("text")
	if err != nil {
		return err
	}
	*r = []byte(token.String())
	return nil
}

// NodeURL is the base URL of a node. Users may type host:port, which is stored as http://host:port.
type NodeURL string

// Decode implements [kong.MapperValue].
func (n *NodeURL) Decode(ctx *kong.DecodeContext) error {
	token, err := ctx.Scan.PopValue("URL")
	if err != nil {
		return err
	}
	u, err := client.ParseEndpoint(token.String())
	if err != nil {
		return err
	}
	*n = NodeURL(u.String())
	return nil
}

// DecodePath is the kong mapper for the tag type:"path". Kong's own would turn an empty path, which a script produces from an
// unset variable, into the working directory.
func DecodePath(ctx *kong.DecodeContext, target reflect.Value) error {
	token, err := ctx.Scan.PopValue("path")
	if err != nil {
		return err
	}
	switch path := token.String(); path {
	case "":
		return errors.New("the path is empty: give one, or remove the setting")
	case "-": // standard input or output
		target.SetString(path)
	default:
		target.SetString(kong.ExpandPath(path))
	}
	return nil
}

var (
	leadingZeros   = regexp.MustCompile(`^([+-]?)0+(\d)`)
	defaultMappers = kong.NewRegistry().RegisterDefaults()
)

// DecodeInteger is the kong mapper for integers. Kong's own would read 010 as the octal number 8.
func DecodeInteger(ctx *kong.DecodeContext, target reflect.Value) error {
	if leadingZeros.MatchString(ctx.Scan.Peek().String()) {
		token := ctx.Scan.Pop()
		ctx.Scan.PushTyped(leadingZeros.ReplaceAllString(token.String(), "$1$2"), token.Type)
	}
	return defaultMappers.ForValue(target).Decode(ctx, target)
}

// DecodeDuration is the kong mapper for [time.Duration]. It accepts the forms that [ParseDuration] does.
func DecodeDuration(ctx *kong.DecodeContext, target reflect.Value) error {
	token, err := ctx.Scan.PopValue("duration")
	if err != nil {
		return err
	}
	d, err := ParseDuration(token.String())
	target.SetInt(int64(d))
	return err
}

// ParseDuration parses a duration such as 250ms or 30d, or a plain number of seconds.
func ParseDuration(text string) (time.Duration, error) {
	d, err := duration.Parse(text)
	if err != nil {
		d, err = time.ParseDuration(text + "s")
	}
	if err != nil {
		return 0, fmt.Errorf("invalid duration %q: write seconds, or a number with a unit, such as 250ms, 90s, 36h or 30d", text)
	}
	return d, nil
}

// KeyArg is a BUCKET/KEY argument. The key may contain any bytes.
type KeyArg kv.Key

// Decode splits the argument into bucket and key at the first slash.
func (k *KeyArg) Decode(ctx *kong.DecodeContext) error {
	token, err := ctx.Scan.PopValue("BUCKET/KEY")
	if err != nil {
		return err
	}
	return k.Parse(token.String())
}

// Parse sets k to the key that text names as BUCKET/KEY.
func (k *KeyArg) Parse(text string) error {
	bucket, name, found := strings.Cut(text, "/")
	if !found {
		return errors.New("missing bucket: write the key as BUCKET/KEY, such as carts/ann")
	}
	*k = KeyArg{Bucket: bucket, Name: name}
	return kv.Key(*k).Validate()
}

// QuoteKey returns a key as the last argument of a suggested command, quoted so that a shell passes it on
// unchanged. Flags must come before the key.
func QuoteKey(key kv.Key) string {
	text := key.Bucket + "/" + key.Name
	if strings.HasPrefix(text, "-") {
		return "-- " + ShellQuote(text)
	}
	return ShellQuote(text)
}

// ShellQuote is [shell.Quote].
func ShellQuote(word string) string { return shell.Quote(word) }
