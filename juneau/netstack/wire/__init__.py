from juneau.deprecated import forward

forward(globals())
