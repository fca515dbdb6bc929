package core

import (
	"context"
	"errors"
	"slices"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

var errSealedToken = errors.New("the link's token was stored under another cluster secret: if this cluster is a copy, " +
	"run starling link remove --local; otherwise repeat starling link add")

// StoreLink adds or updates a link without any of the checks of "link add". It returns the names of the nodes that have not
// received the change. This cluster presents the token outgoing, and accepts the token incoming.
func (c *Core) StoreLink(ctx context.Context, name string, l bucket.Link, outgoing, incoming string) (unreached []string, err error) {
	hash := access.HashOf([]byte(incoming))
	l.Contact.SealedToken, l.Contact.Accepted = c.currentSecrets().Seal(outgoing), []string{string(hash[:])}
	return newBucketAdmin(c).updateTable(ctx, func(t bucket.Table) (bucket.Table, error) { return t.MergeLink(name, l), nil })
}

// UnsealLinkToken returns the token that this cluster presents to the peer of a link.
func (c *Core) UnsealLinkToken(l bucket.Link) (string, error) {
	token, ok := c.currentSecrets().Unseal(l.Contact.SealedToken)
	if !ok {
		return "", errSealedToken
	}
	return token, nil
}

// CheckLinkToken returns nil if the token belongs to a link of the bucket that is being added or is active.
func (c *Core) CheckLinkToken(name, token string) error {
	e, err := c.lookUpBucket(name)
	if err != nil {
		return err
	}
	id, hash := bucket.LinkID(access.ParseLinkID(token)), access.HashOf([]byte(token))
	switch l, _ := e.FindLink(id); {
	case e.HasRemovedLink(id):
		return &kv.Error{Code: kv.CodeNoAccess, Message: "the peer has removed this link: run starling link remove --local here"}
	case !slices.Contains(l.Contact.Accepted, string(hash[:])):
		return &kv.Error{
			Code: kv.CodeNoAccess, Message: "the peer does not know this link's token: check its addresses, and repeat starling link add; " +
				"if the peer has lost its data, keep this cluster's, run starling link remove --local here, and starling link add there",
		}
	}
	return nil
}

func (c *Core) currentSecrets() secret.Set {
	if c.opts.Secrets == nil {
		return secret.Set{make([]byte, secret.MinBytes)}
	}
	return c.opts.Secrets()
}
