package api

import (
	"context"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/link/setup"
)

// chooseTokenHeader returns the header with a token that a route accepts.
func chooseTokenHeader(route string) string {
	if requiredRoles[route][1] == "link/" {
		return "Authorization: Bearer sl_0000000000000001ff"
	}
	return adminHeader
}

// fakeLinkSetup lets every request succeed.
type fakeLinkSetup struct{}

func (fakeLinkSetup) Drain(context.Context, string, string) error { return nil }

func (fakeLinkSetup) Add(context.Context, string, setup.AddLinkRequest, func(setup.AddLinkProgress) error) (setup.AddLinkProgress, error) {
	return setup.AddLinkProgress{Done: true}, nil
}

func (fakeLinkSetup) Remove(context.Context, string, string, bool) (setup.LinkChange, error) {
	return setup.LinkChange{}, nil
}

func (fakeLinkSetup) Resync(context.Context, string) (setup.LinkChange, error) {
	return setup.LinkChange{}, nil
}

func (fakeLinkSetup) Status(context.Context, bool) setup.LinkList { return setup.LinkList{} }

func (fakeLinkSetup) ServeSetup(context.Context, string, []byte) ([]byte, error) {
	return []byte("{}"), nil
}

func (fakeLinkSetup) ServeNotice(context.Context, string, bucket.LinkID, []byte) ([]byte, error) {
	return []byte("{}"), nil
}
