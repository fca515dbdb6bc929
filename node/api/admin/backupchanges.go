package admin

import (
	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
)

// readBackupChanges responds with one page of the records in which snapshots differ from the states that the request describes.
func (s *Service) readBackupChanges(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	body, err := x.ReadBody(s.Server.Limits().HeldBytes)
	if err != nil {
		return err
	}
	wants, err := backup.DecodeChangeWants(body)
	if err != nil {
		return httpd.BadRequest(err.Error() + ": use starling backup follow, which sends this request")
	}
	ctx, cancel := x.WithTimeout(summarizeTimeout)
	defer cancel()
	page, err := s.Backups.ReadChanges(ctx, wants)
	if err != nil {
		return err
	}
	x.RespondBytes(fasthttp.StatusOK, typeRecords, page.Append(nil))
	return nil
}
