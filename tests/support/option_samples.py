"""Sample values of a subscription's options."""

import trustme

from fencepost.subscriptions import options

_SAMPLES_BY_TYPE = {
    options.BooleanType: lambda _: [True, False],
    options.ChoiceType: lambda option: option.kind.values,
    options.NumberType: lambda option: [option.kind.lowest or 0.5, 20, option.kind.highest],
    options.TextType: lambda option: [option.flag.strip("-"), "007", "no"],
    options.RegexTextType: lambda _: ["body", "v0:timestamp:body"],
    options.MediaTypeOptionType: lambda _: ["application/cloudevents+json"],
    options.HttpStatusSetType: lambda option: [[option.kind.status.lowest], [404, 409], [503]],
    options.EventTypePatternsType: lambda _: [["a.*", "b"], ["fencepost.*"]],
    options.HeaderTemplatesType: lambda _: [[], ["X-Id: {event.id}"]],
    options.CelExpressionType: lambda option: [
        "payload.a" if option.name == "filter" else "slack",
        "payload.b",
    ],
    options.MetadataType: lambda _: [{"zap": "007", "no": "null"}, {"1e3": " é: '#"}],
    options.CaCertificatesType: lambda _: [trustme.CA().cert_pem.bytes().decode()],
}


def samples_of(option):
    """Return values that the option takes, though some may conflict with other options."""
    return _SAMPLES_BY_TYPE[type(option.kind)](option)
