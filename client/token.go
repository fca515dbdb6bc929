package client

// SetToken sets the access token for later requests. With an empty token, requests are sent without one.
func (c *Client) SetToken(token string) { c.token.Set(token) }
