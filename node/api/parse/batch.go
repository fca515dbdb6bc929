package parse

import (
	"fmt"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// Batch is the JSON body of POST /batch. R is [BatchRequest], or raw JSON.
type Batch[R any] struct {
	Atomic   bool `json:"atomic"`
	Requests []R  `json:"requests"`
}

// BatchRequest is one request of a batch.
type BatchRequest struct {
	// Exactly one of these fields holds "bucket/key", encoded as in a URL path.
	Get    string `json:"get"`
	Put    string `json:"put"`
	Patch  string `json:"patch"`
	Delete string `json:"delete"`
	Check  string `json:"check"`

	Value           *jsontext.Text    `json:"value"`
	ContentType     string            `json:"content_type"`
	ContentEncoding string            `json:"content_encoding"`
	Meta            map[string]string `json:"meta"`
	TTL             *JSONTTL          `json:"ttl"`

	Context     string  `json:"context"`
	Overwrite   bool    `json:"overwrite"`
	Create      bool    `json:"create"`
	WriteID     string  `json:"write_id"`
	IfMatch     *string `json:"if_match"`
	IfNoneMatch *string `json:"if_none_match"`
}

// ParseOperation returns the name of the request's operation, and its key. It refuses the fields that do not fit the
// operation.
func (r *BatchRequest) ParseOperation() (name string, key kv.Key, err error) {
	path, count := "", 0
	for _, op := range [...]struct{ name, path string }{
		{"get", r.Get}, {"put", r.Put}, {"patch", r.Patch}, {"delete", r.Delete}, {"check", r.Check},
	} {
		if op.path != "" {
			name, path, count = op.name, op.path, count+1
		}
	}
	switch valueErr := r.checkValue(); {
	case count != 1:
		err = badRequest(`each request must have exactly one of "get", "put", "patch", "delete" and "check", with a key such as "carts/ann"`)
	case !r.IsWrite() && (r.Overwrite || r.WriteID != ""):
		err = badRequest(fmt.Sprintf(`"overwrite" and "write_id" do not apply to %q: remove them`, name))
	case valueErr != nil:
		err = valueErr
	case isEmptyText(r.IfMatch), isEmptyText(r.IfNoneMatch):
		err = badRequest(`"if_match" or "if_none_match" is empty: send an ETag or "*", or remove the field`)
	default:
		key, err = Key([]byte(path))
	}
	return name, key, err
}

// checkValue refuses a value, or an attribute of one, that is missing or does not fit the operation.
func (r *BatchRequest) checkValue() error {
	switch {
	case r.Put != "" && r.Value == nil:
		return badRequest(`a "put" needs a "value": send "" for an empty one`)
	case r.Patch != "" && r.Value == nil:
		return badRequest(`a "patch" needs a "value": send the JSON merge patch as a string`)
	case r.Patch != "" && (r.describesValue() || r.Overwrite):
		return badRequest(`a "patch" keeps the value's attributes: remove "ttl", "content_type", "content_encoding", "meta" and "overwrite"`)
	case r.Patch == "" && r.Create:
		return badRequest(`"create" applies only to "patch": remove it`)
	case r.Put == "" && r.Patch == "" && (r.Value != nil || r.describesValue()):
		return badRequest(`"value", "ttl", "content_type", "content_encoding" and "meta" apply only to "put": remove them`)
	}
	return nil
}

// IsWrite reports whether the request is a put, a patch or a delete.
func (r *BatchRequest) IsWrite() bool { return r.Put != "" || r.Patch != "" || r.Delete != "" }

func (r *BatchRequest) describesValue() bool {
	return r.TTL != nil || r.ContentType != "" || r.ContentEncoding != "" || len(r.Meta) > 0
}

func isEmptyText(s *string) bool { return s != nil && *s == "" }
